"""Manual changes to a host: a removed firewall raises an alert, and `plan` and `doctor` report the others."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from tests.e2e.alerts.test_alerts import OPERATOR, Inbox
from tests.e2e.support.lab import Lab
from tests.support.alert_receivers import http_receiver

DROP_IN = "/etc/systemd/system/consul.service.d/mine.conf"
OVERRIDE = "/etc/consul.d/mine.hcl"
ONE_HOST = """
hosts:
  m1: {{ssh: 127.0.7.1, roles: [manager, worker]}}
alerts:
  webhook: {{url: "{http}/hook"}}
  rules: {{disk: false, firewall: 0s}}
"""


@pytest.fixture(scope="module")
def inbox(fresh_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Inbox]:
    lab = Lab(tmp_path_factory.mktemp("one") / "hosts.yml")
    shutil.copy(fresh_lab.inventory.with_name("known_hosts"), lab.inventory.parent)
    settings = fresh_lab.inventory.read_text().partition("\nhosts:")[0]
    with http_receiver(OPERATOR) as posted:
        lab.inventory.write_text(settings + ONE_HOST.format(http=posted.address))
        lab.deploy()
        yield Inbox(lab, posted, [])


def test_removed_firewall_raises_an_alert_until_the_next_deploy(inbox: Inbox) -> None:
    lab = inbox.lab
    lab.run("m1", "nft delete table inet nexus")
    inbox.wait_for("the firewall rules on m1 are inactive")
    lab.deploy()
    lab.run("m1", "systemctl start nexus-firewall-check && test ! -e /run/nexus-firewall.inactive")
    inbox.wait_for("the firewall rules on m1 are active again")


def test_plan_and_doctor_report_manual_changes(inbox: Inbox) -> None:
    lab = inbox.lab
    assert "is changed by" not in lab.inv("doctor", "--json").stdout
    lab.run("m1", f"install -D -m 644 /dev/stdin {DROP_IN}", stdin="[Service]\nNice=1\n")
    lab.run("m1", f"cat >{OVERRIDE}", stdin='client_addr = "0.0.0.0"\n')
    lab.run("m1", "systemctl disable nexus-worker && systemctl daemon-reload")
    findings = lab.inv("doctor", "--json").stdout
    assert f"consul.service is changed by {DROP_IN}" in findings
    assert f"consul.service is changed by {OVERRIDE}" in findings
    assert "would not start at boot" in lab.inv("plan", "--json").stdout
