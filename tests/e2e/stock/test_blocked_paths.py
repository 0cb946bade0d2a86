"""A first deploy opens a provider's iptables rules on a host without `nft`, and a blocked URL names its firewall."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.lab import Lab
from tests.e2e.support.stock_host import Project, lab_host

# A provider's firewall is invisible on the host. So is this rule to the probe, which lists only the filter table.
PROVIDER_RULE = "PREROUTING -t mangle -i eth0 -p tcp --dport 80 -j DROP"


def test_one_of_three_hosts_has_the_rules(fresh_lab: Lab, tmp_path: Path) -> None:
    hosts = [lab_host("m1"), lab_host("m2", has_rules=False), lab_host("m3", has_rules=False)]
    project = Project(tmp_path, hosts[0].key)
    (project.directory / "index.html").write_text("static")
    project.init(*hosts)
    assert (project.directory / "hosts.yml").read_text().count("firewall_coexist: true") == 1
    assert "verified" in project.run("deploy", "--yes")
    assert hosts[0].visit() == "static"
    assert project.attempt("plan")[0] == 0


def test_failed_url_names_the_firewall(fresh_lab: Lab, tmp_path: Path) -> None:
    host = lab_host("lb1")
    project = Project(tmp_path, host.key)
    page, inventory = project.directory / "index.html", project.directory / "hosts.yml"
    page.write_text("one")
    project.init(host)
    original = inventory.read_text()
    inventory.write_text(original.replace("firewall_coexist: true", "firewall_coexist: false"))
    assert "iptables blocks incoming traffic by default" in project.attempt("plan")[1]
    code, output = project.attempt("deploy", "--yes")
    assert (code, "is blocked; iptables on" in output, "service.logs" in output) == (1, True, False)

    inventory.write_text(original)
    host.run(f"iptables -A {PROVIDER_RULE}")
    page.write_text("two")
    assert "the likely cause is your provider's firewall" in project.run("deploy", "--yes")
    assert host.visit() == "two"
