"""The pure parts of the speed benchmarks: numbers, tables, inventories, and the checks of the tools' output."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from fabfile.common.refusals import Refusal
from fabfile.config.inventory import parser
from fabfile.config.model.cluster import BinarySource, Cluster, Host, SshDefaults
from fabfile.session.facts.paths import CONSUL_CONFIG_FILE
from tests.bench.harness import report, stats, targets, tools
from tests.bench.harness.end_state import source_name, with_own_addresses
from tests.bench.harness.stats import Sample
from tests.support.refusals import refused
from tests.support.samples import cluster as samples_cluster


def sample(wall: float, memory: float = 50.0) -> Sample:
    return Sample(wall, wall / 2, wall / 4, memory)


FILES = targets.HostFiles((), ({"path": "/etc/consul.d/consul.hcl", "source": "etc_consul.d_consul.hcl"},))


def target(user: str = "root") -> targets.Target:
    return targets.Target("w2", "127.0.7.5", 22, user, Path("/k"), Path("/known"), Path("/files/w2"))


def cluster(ssh: str) -> Cluster:
    host = Host("h", ssh, ("manager",), user="root", key=Path("/k"))
    return Cluster("c", (host,), Path("hosts.yml"), Path("/s"), "dc1", ssh=SshDefaults(known_hosts=Path("/known")))


def test_nexus_inventory_is_the_same_cluster_without_a_firewall() -> None:
    """The other tools do not configure a firewall."""
    original = replace(cluster("127.0.7.1"), consul=BinarySource(version="1.22.7"))
    text = targets.nexus_inventory(original, targets.lab_targets(original, Path("/files")))
    parsed, _ = parser.parse_inventory(text, Path("/w/hosts.yml"), state_root=Path("/s"), home=Path("/h"))
    host = parsed.hosts[0]
    assert (parsed.name, parsed.firewall, parsed.consul.version) == ("c", False, "1.22.7")
    assert (host.name, host.ssh, host.port, host.roles, host.user, host.key) == (
        "h",
        "127.0.7.1",
        22,
        ("manager",),
        "root",
        Path("/k"),
    )


def test_nexus_inventory_keeps_the_network_range() -> None:
    """A deploy with another range would be refused."""
    original = replace(cluster("127.0.7.1"), network_range="10.9.0.0/16")
    text = targets.nexus_inventory(original, targets.lab_targets(original, Path("/files")))
    assert yaml.safe_load(text)["network_range"] == "10.9.0.0/16"


def test_other_tools_run_consul_on_the_hosts_own_addresses() -> None:
    """They create no mesh, so Consul could not bind to a mesh address."""
    config = next(file for file in samples_cluster.desired_manifest("w1").files if file.path == CONSUL_CONFIG_FILE)
    text = with_own_addresses(config.content or b"", samples_cluster.ADDRESSES.values()).decode()
    assert 'bind_addr   = "10.0.0.2"' in text
    assert 'retry_join     = ["10.0.0.1", "10.0.0.4", "10.0.0.5"]' in text
    assert "10.77." not in text


def test_spread_is_median_minimum_and_maximum() -> None:
    assert stats.spread([1.0, 9.0, 2.0]) == stats.Spread(2.0, 1.0, 9.0)
    with pytest.raises(ValueError, match="no runs"):
        stats.spread([])


def test_ratio_is_taken_within_each_round() -> None:
    """A round that was twice as slow for both has the same ratio as the others."""
    assert stats.ratio([sample(4), sample(8)], [sample(1), sample(2)]) == stats.Spread(4, 4, 4)


def test_ratio_refuses_unequal_rounds() -> None:
    """A tool that missed a round is not compared."""
    with pytest.raises(ValueError, match="argument 2"):
        stats.ratio([sample(1)], [sample(1), sample(2)])


@pytest.mark.parametrize(("value", "text"), [(0.512, "0.51"), (12.34, "12.3"), (123.4, "123")])
def test_number_has_three_significant_digits(value: float, text: str) -> None:
    assert report.format_number(value) == text


def test_comparison_row_has_times_memory_and_ratio() -> None:
    rows = report.comparison_rows("cold", {"nexus": [sample(1), sample(3, 61)], "peer": [sample(4), sample(6)]}, "nexus")
    assert rows[0] == ["cold", "nexus", "2.00", "1.00", "3.00", "1.00 (0.50)", "61", "1"]
    assert rows[1][-1] == "3.00× (2.00–4.00)"


def test_table_is_markdown() -> None:
    """Text is aligned left, numbers right."""
    assert report.table(["a", "b", "n"], [["x", "y", "1"]]) == "| a | b | n |\n| --- | --- | --: |\n| x | y | 1 |\n"


def test_goal_line_reports_met_or_missed() -> None:
    assert report.goal_line("faster", 4, 4.0) == "- met: faster: 4.00\n"
    assert report.goal_line("MB", 200, 201, more_is_better=False) == "- MISSED: MB: 201\n"


def test_replacing_a_section_keeps_the_rest_of_the_document() -> None:
    both = report.replace_section("", "bench.a", report.render_section("bench.a", ["first text"]))
    both = report.replace_section(both, "bench.b", report.render_section("bench.b", ["two"])) + "by hand\n"
    again = report.replace_section(both, "bench.a", report.render_section("bench.a", ["three"]))
    assert again == both.replace("first text", "three")
    assert report.replace_section(again, "bench.a", report.render_section("bench.a", ["three"])) == again


def test_command_can_have_a_section_per_version() -> None:
    text = report.render_section("bench.a, Consul 1.2", ["x"])
    assert text == "<!-- bench.a, Consul 1.2 -->\n## `inv bench.a`, Consul 1.2\n\nx\n<!-- /bench.a, Consul 1.2 -->\n"
    notes = report.replace_section("", "bench.a", report.render_section("bench.a", ["notes"]))
    both = report.replace_section(notes, "bench.a, Consul 1.2", text)
    assert both.endswith("<!-- /bench.a -->\n\n" + text)


def test_a_section_without_an_end_is_refused() -> None:
    """Otherwise the write would drop the rest of the document."""
    with pytest.raises(ValueError, match="no end marker"):
        report.replace_section("<!-- bench.a -->\ntext\n", "bench.a", "x")


def test_pyinfra_and_ansible_inventories_have_the_same_hosts() -> None:
    """Both check host keys, and use sudo only if the user is not root."""
    module: dict[str, list[tuple[str, dict[str, object]]]] = {}
    text = targets.pyinfra_inventory([target("ops")], Path("/b"), {"w2": FILES})
    exec(text, module)  # noqa: S102  pyinfra's format is Python
    name, data = module["hosts"][0]
    assert (name, data["ssh_hostname"], data["ssh_user"], data["_sudo"]) == ("w2", "127.0.7.5", "ops", True)
    assert data["ssh_strict_host_key_checking"] == "yes"
    assert data["configs"] == [{"path": "/etc/consul.d/consul.hcl", "source": "etc_consul.d_consul.hcl"}]
    host = json.loads(targets.ansible_inventory([target()], Path("/b"), {"w2": FILES}))["all"]["hosts"]["w2"]
    assert (host["ansible_host"], host["ansible_user"], host["ansible_become"]) == ("127.0.7.5", "root", False)
    assert "UserKnownHostsFile=/known" in host["ansible_ssh_common_args"]


@pytest.mark.parametrize("address", ["10.0.0.2", "web.example.com", "localhost", "128.0.0.1"])
def test_non_loopback_host_is_refused(address: str) -> None:
    """The benchmarks wipe their hosts."""
    with refused(Refusal.NOT_A_LAB):
        targets.lab_targets(cluster(address), Path("/files"))


def test_loopback_hosts_are_targets() -> None:
    (host,) = targets.lab_targets(cluster("127.0.7.1"), Path("/files"))
    assert (host.port, host.files, host.sudo) == (22, Path("/files/h"), False)


PYINFRA = "Operation Hosts Success Error No Change\n  Grand total   16      {0}       {1}       2   \n"


@pytest.mark.parametrize(
    ("expected", "changing", "changed", "failed", "error"),
    [
        (16, True, "14", "-", ""),
        (16, False, "-", "-", ""),
        (16, False, "1", "-", "1 operations changed something"),
        (16, True, "-", "-", "0 operations changed something"),
        (16, True, "13", "1", "16 operations of 16, 1 failed"),
        (24, True, "14", "-", "16 operations of 24, 0 failed"),
    ],
)
def test_pyinfra_output_is_checked(expected: int, changing: bool, changed: str, failed: str, error: str) -> None:
    """A run counts only if all operations ran on all hosts, and changed something exactly in the cold scenario."""
    assert tools.pyinfra_check(expected, changing)(0, PYINFRA.format(changed, failed)) == error


def test_same_file_name_in_two_directories_gives_distinct_sources() -> None:
    assert source_name("/etc/consul.d/a/x.pem") != source_name("/etc/consul.d/b/x.pem")


def test_pyinfra_run_without_summary_or_with_exit_code_fails() -> None:
    assert "0 operations of 8" in tools.pyinfra_check(8, False)(0, "")
    assert tools.pyinfra_check(1, False)(1, "a\nboom\n") == "exit code 1: boom"


def test_ansible_recap_is_checked() -> None:
    """A run counts only if the recap has every host, and tasks changed something exactly in the cold scenario."""
    recap = "m1 : ok=6    changed=0    unreachable=0\nw1 : ok=6    changed=2    unreachable=0\n"
    assert tools.ansible_check(2, True)(0, recap) == ""
    assert tools.ansible_check(2, False)(0, recap) == "2 tasks changed something"
    assert tools.ansible_check(3, True)(0, recap) == "2 of 3 hosts are in its recap"
    assert tools.ansible_check(2, True)(4, "") == "exit code 4: no output"


def test_nexus_output_and_exit_code_are_checked() -> None:
    check = tools.output_check("nothing changed: ")
    assert check(0, "nothing changed: 6 hosts\n") == ""
    assert check(0, "deployed: 6 of 6\n") == "did not print 'nothing changed: ': deployed: 6 of 6"
    assert check(1, "error: x\n") == "exit code 1: error: x"
