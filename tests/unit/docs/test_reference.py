"""The committed reference is current, and lists everything that the code defines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest

from fabfile.chaos import views
from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.cli.help.topics import DEVELOPMENT_TOPIC
from fabfile.cli.namespace import namespace
from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.reference import hosts_json_schema, plain_text, services_json_schema
from fabfile.observe.doctor.diagnose import ALL_CHECKS
from fabfile.session.console import attach
from tests.commands.generated_docs import generated
from tests.support.markdown import DOCS_DIR, code_spans, headings, page_id
from tests.support.metric_names import sample_names

REFERENCE = DOCS_DIR / "reference"


@cache
def source(files: str) -> str:
    return "\n".join(file.read_text(encoding="utf-8") for file in RESOURCES_DIR.glob(files))


def find(pattern: str, files: str = "fabfile/**/*.py") -> set[str]:
    """Return the matches of a pattern in the source code. There must be at least one."""
    found = set(re.findall(pattern, source(files)))
    assert found, pattern
    return found


def key_paths(schema: Any, prefix: str = "") -> Iterator[str]:
    """Yield the dotted path of every property in a JSON Schema."""
    if not isinstance(schema, dict):
        return
    for name, child in schema.get("properties", {}).items():
        yield prefix + name
        yield from key_paths(child, f"{prefix}{name}.")
    yield from key_paths(schema.get("additionalProperties"), f"{prefix}NAME.")
    for child in (schema.get("items"), *schema.get("anyOf", ())):
        yield from key_paths(child, prefix)


def test_generated_files_are_up_to_date() -> None:
    stale = [page_id(path) for path, text in generated().items() if path.read_text(encoding="utf-8") != text]
    assert stale == [], "run ./inv docs"


def test_every_command_and_option_is_listed() -> None:
    text = source("docs/reference/commands/*.md")
    sections = dict(re.findall(r"(?ms)^## `(\S+)`$(.*?)(?=^#|\Z)", text))
    for_developers = {entry.name for entry in DEVELOPMENT_TOPIC.entries}
    contexts = [context for context in namespace().to_contexts() if context.name not in for_developers]
    assert sections.keys() == {context.name for context in contexts}
    options = [(c.name, a.names[0]) for c in contexts for a in c.args.values() if not a.positional]
    assert [(command, name) for command, name in options if f"--{name}" not in sections[command]] == []


@pytest.mark.parametrize(("page", "schema"), [("hosts.md", hosts_json_schema), ("services.md", services_json_schema)])
def test_every_key_has_a_section_or_is_named_in_its_parent(page: str, schema: Any) -> None:
    sections = dict(re.findall(r"(?ms)^#+ `(\S+)`$(.*?)(?=^#|\Z)", source(f"docs/reference/{page}")))

    def is_documented(path: str) -> bool:
        parents = " ".join(text for key, text in sections.items() if path.startswith(f"{key}."))
        return path in sections or bool(re.search(rf"\b{path.rpartition('.')[2]}\b", parents))

    # An entry of `routes` has the same keys as a service.
    paths = {path.removeprefix("services.NAME.").removeprefix("routes.") for path in key_paths(schema())} - {"services"}
    assert sorted(path for path in paths if not is_documented(path)) == []


def test_every_metric_is_listed() -> None:
    assert {re.sub(r"_(bucket|count|sum)$", "", name) for name in sample_names()} <= set(
        code_spans(REFERENCE / "metrics.md")
    )


def test_every_alert_that_an_agent_raises_is_listed() -> None:
    assert find(r'\brule="(\w+)"', "remote_agents/nexus_agents/alerts/*.py") == set(headings(REFERENCE / "alerts.md")[1:])


def test_every_doctor_check_and_drill_is_listed() -> None:
    assert {check.name for check in ALL_CHECKS} <= set(code_spans(REFERENCE / "doctor-checks.md"))
    assert list(ALL_FAULTS) == headings(REFERENCE / "drills.md")[1:]


def test_every_exit_code_is_listed() -> None:
    codes = find(r"(?:Exit\(code=|sys\.exit\()(\d+)") | {str(views.EXIT_NO_VERDICT), str(attach.DETACHED_EXIT_CODE)}
    assert codes <= find(r"\| (\d+) \|", "docs/reference/exit-codes.md")


def test_every_environment_variable_is_listed() -> None:
    own = find(r"\bNEXUS_[A-Z_]+") | find(r"\bNEXUS_[A-Z_]+", "inv") | find(r'"(NEXUS_\w+)"', "remote_agents/**/*.py")
    read = find(r'\b(?:(?:env|environ)\.get\(|environ\[|getenv\()"([A-Z_]+)"')
    listed = set(code_spans(REFERENCE / "environment.md"))
    journal_fields = {"NEXUS_REVISION"}
    assert own - journal_fields == {name for name in listed if name.startswith("NEXUS_")}
    assert read - listed == set()


def test_terminal_description_names_the_linked_page() -> None:
    assert plain_text("a [`job`](../guides/services.md) at `0 3 * * *`") == "a job (docs/guides/services.md) at 0 3 * * *"
    assert plain_text("[rules](rollouts.md#reverts)") == "rules (docs/reference/rollouts.md#reverts)"


@pytest.mark.parametrize(("page", "versions"), [("docs/benchmarks.md", set()), ("README.md", {"3.15", "1.17", "1.1"})])
def test_figures_are_in_the_raw_results(page: str, versions: set[str]) -> None:
    """`versions` are the page's version numbers, which look like figures."""
    figure = r"(?<![\d.])(?:\d+ of \d+(?:,\d+)?|\d+\.\d+(?!\.?\d))"
    assert find(figure, page) - find(figure, "benchmarks/results.md") - versions == set()
