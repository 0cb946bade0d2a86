"""One cluster for all modules. Its first deploy includes the alert channels, `metrics_from` and the services."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.inbox import OPERATOR, Inbox
from tests.e2e.support.lab import Lab, plain_services, service_lines
from tests.e2e.support.security_checks import ADDRESS
from tests.support.alert_receivers import http_receiver, mail_receiver

# The hosts share this machine's disk, so the threshold is lowered instead of filling it. w2 acts as the Prometheus server.
SETTINGS = """
metrics_from: [{scraper}]
alerts:
  webhook: {{url: "{http}/hook"}}
  email: {{server: "{mail}", from: nexus@lab.test, to: [ops@lab.test], tls: false}}
  ntfy: {{url: "{http}/lab", token: "${{secret:PING}}"}}
  slack: {{url: "{http}/slack/${{secret:PING}}"}}
  telegram: {{url: "{http}", token: "${{secret:PING}}", chat: "@ops"}}
  heartbeat: "{http}/${{secret:PING}}"
  rules: {{disk: 1, firewall: 0s}}
"""
CROWD = {"command": ["sh", "-c", "echo started; exec sleep infinity"], "replicas": 4}


@pytest.fixture(scope="package")
def inbox(baseline: Baseline) -> Iterator[Inbox]:
    """Deploy the cluster. Local servers receive the notifications of all channels."""
    lab = baseline.new_nodes()
    with http_receiver(OPERATOR) as posted, mail_receiver(OPERATOR) as (mail, mails):
        settings = SETTINGS.format(http=posted.address, mail=mail, scraper=ADDRESS["w2"])
        lab.inventory.write_text(lab.inventory.read_text() + settings)
        lab.inventory.with_name("services.yml").write_text(plain_services() + service_lines({"crowd": CROWD}))
        secret = lab.inventory.with_name("ping")
        secret.write_text("ping-1\n")
        lab.inv_ok("secrets.set", "PING", "--yes", "--file", str(secret))
        demo_services.ensure_demo_image()
        lab.deploy()
        yield Inbox(lab, posted, mails)


@pytest.fixture(scope="module")
def cluster(inbox: Inbox, baseline: Baseline) -> Lab:
    """The cluster, which is healthy at the start of the module."""
    baseline.check_health()
    return inbox.lab
