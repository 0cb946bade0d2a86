"""The tables of docs/development/release-tests.md are complete, and `inv test --release` runs what they name."""

from __future__ import annotations

import re

from fabfile.common.resources import RESOURCES_DIR
from tests.commands import testing
from tests.commands.release import PAGE, LabTest, group_tests, parse_tests
from tests.support.markdown import DOCS_DIR
from tests.unit.docs.test_links import missing_tests

TEXT = PAGE.read_text()
DELETION = re.compile(
    r'rmtree|\brm +-[a-zA-Z]*r|"rm", *"-[a-z]*r| -delete\b|btrfs\.delete\(|"subvolume", "delete"|run\("forget"'
    r"|[\"']DROP (DATABASE|TABLE|SCHEMA)|/reinitialize"
)
# These delete only temporary files, caches, and what a deploy can install again.
DELETE_ONLY_THEIR_OWN_FILES = {
    "fabfile/deploy/rollout/apply.py",
    "fabfile/onboarding/init/operations.py",
    "fabfile/session/artifacts/binaries.py",
    "fabfile/session/artifacts/image_export.py",
    "remote_agents/nexus_agents/delivery/install_source.py",
    "remote_agents/nexus_agents/delivery/sources.py",
    "remote_agents/nexus_agents/router/resolvers.py",
    "remote_agents/nexus_agents/worker/files/asset_versions.py",
    "remote_agents/nexus_agents/worker/files/staging.py",
    "remote_agents/nexus_agents/worker/files/temporary.py",
    "remote_agents/scripts/apply/check.sh",
    "remote_agents/scripts/apply/ledger.sh",
    "remote_agents/scripts/apply/main.sh",
    "remote_agents/scripts/clean/units.sh",
    "remote_agents/scripts/fault/actions.sh",
    "remote_agents/scripts/host/install-packages.sh",
    "remote_agents/scripts/lib/remove_routing.sh",
    "remote_agents/scripts/lock.sh",
    "remote_agents/scripts/service/build-image.sh",
}


def table_rows(text, heading):
    """Return the cells of each row in the table below a heading."""
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    assert rows, heading
    return rows[1:]


def test_each_guarantee_has_a_row():
    documented = table_rows((DOCS_DIR / "how-it-works.md").read_text(), "What is guaranteed")
    assert {row[0] for row in documented} - {row[0] for row in table_rows(TEXT, "Guarantees")} == set()


def test_each_row_names_a_lab_test():
    headings = ("Guarantees", "Steps that delete or replace data", "Fences and access checks")
    assert [row[0] for heading in headings for row in table_rows(TEXT, heading) if not parse_tests(row[-1])] == []


def test_each_named_test_exists():
    assert missing_tests(TEXT) == []


def test_each_file_that_deletes_data_has_a_row():
    """A new file that deletes directories needs a row and a lab test, unless the files are its own."""
    sources = (path for top in ("fabfile", "remote_agents") for path in (RESOURCES_DIR / top).rglob("*.[ps][yh]"))
    deleting = {str(path.relative_to(RESOURCES_DIR)) for path in sources if DELETION.search(path.read_text())}
    unlisted = {path for path in deleting if f"`{path}`" not in TEXT and not path.startswith("fabfile/lab/")}
    assert unlisted == DELETE_ONLY_THEIR_OWN_FILES


def test_release_runs_ci_and_each_named_test_once():
    script = (RESOURCES_DIR / ".ci/run").read_text()
    assert re.findall(r"\./inv test(?: --full (\S+))?", script) == ["", ",".join(testing.FURTHER_CI_PARTS)]
    steps = testing.release_steps("")
    ci_parts = [*testing.DEFAULT_PARTS, *testing.FURTHER_CI_PARTS]
    assert [step.name for step in steps[: len(ci_parts)]] == ci_parts
    selected = [argument for step in steps[len(ci_parts) :] for argument in step.arguments if "::" in argument]
    assert sorted(selected) == sorted(test.node_id for test in parse_tests(TEXT) if not test.is_in_ci)


def test_tests_keep_the_order_of_their_file_and_those_that_remove_hosts_run_last():
    last = LabTest("tests/e2e/hosts/test_unreachable_hosts.py", "test_remove_dead_worker_locks_it_out")
    first = LabTest("tests/e2e/security/test_attackers.py", "test_each_attacker_obtains_exactly_what_the_document_lists")
    before = LabTest("tests/e2e/standby/test_standby.py", "test_moves_to_the_standby_and_to_a_third_host_lose_nothing")
    after = LabTest("tests/e2e/standby/test_standby.py", "test_destroy_leaves_plain_directories")
    assert group_tests([last, after, first, before]) == {
        "cluster": [first.node_id, last.node_id],
        "standby": [before.node_id, after.node_id],
    }
