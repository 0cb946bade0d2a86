"""`inv dashboard` on real hosts: live updates of the page, and commands that are started from it."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator

import pytest

from tests.e2e.support.dashboard import dashboard
from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import MANAGERS, Lab, eventually
from tests.support import browser
from tests.support.dashboard_client import DashboardClient

LIMIT = 180  # seconds to wait for a change on the page


@pytest.fixture(scope="module")
def cluster(services_lab: Lab) -> Lab:
    """The package's own cluster is never healthy, because its threshold for disks is 1 %."""
    return services_lab


@pytest.fixture(scope="module")
def client(cluster: Lab) -> Iterator[DashboardClient]:
    """A client that has logged in and waited for the first complete status."""
    with dashboard(cluster) as url:
        session = DashboardClient(url)
        session.log_in()
        eventually(lambda: "Healthy" in session.page(), describe=session.page)
        yield session


def newest_epoch(history: str) -> int:
    """Return the highest epoch in the history. Epochs can have gaps, where a manager failed to become primary."""
    return max(map(int, re.findall(r"is primary, epoch (\d+)", history)), default=0)


def test_browser_shows_a_failover(cluster: Lab) -> None:
    """The primary's host loses power. The page shows the unreachable host, the new primary and the recovery."""
    cluster.inv_ok("host.promote", "m2", "--yes")  # m1 may run a service's only instance, which would block the drill
    with dashboard(cluster) as url, browser.open_browser() as page:
        browser.open_page(page, url, "")
        browser.wait_until(lambda: "Healthy" in browser.text(page, "#headline"), LIMIT)
        before = cluster.status()
        drill = cluster.start_inv("chaos.stop-host", "--target", before["primary"], "--rate", "5", "--yes")
        try:
            browser.wait_until(lambda: newest_epoch(browser.text(page, "#history")) > before["epoch"], LIMIT)
            browser.wait_until(lambda: "is unreachable" in browser.text(page, "#headline"), LIMIT)
            browser.wait_until(lambda: not re.search(rf"epoch {before['epoch']}\b", browser.text(page, "#figures")), LIMIT)
            browser.wait_until(lambda: "No primary" not in browser.text(page, "#headline"), LIMIT)
            browser.save_svg(page, "failover")
            assert drill.wait(240) == 0
        finally:
            drill.kill()
            drill.wait()
        browser.wait_until(lambda: "Healthy" in browser.text(page, "#headline"), LIMIT)


def test_every_host_shows_metrics(client: DashboardClient) -> None:
    eventually(lambda: client.page().count('<dl class="meters">') == 6, describe=client.page)


def test_restart_runs_only_after_confirmation(client: DashboardClient, cluster: Lab) -> None:
    """Declining changes nothing. Confirming restarts the instances, and the audit log records it."""
    lab = cluster
    first = next(s for s in lab.status()["services"] if s["name"] == "boxed")["instances"][0]
    host, pid = first["host"], f"systemctl show -P MainPID nexus-svc-{first['instance']}.service"
    before = lab.run(host, pid)
    for answer, code in (("n", 1), ("y", 0)):
        assert client.post("run", {"action": "restart", "values": ["boxed"]})[0] == 204
        stream = client.events()
        prompt = next(value for name, value in stream if name == "run" and (value["question"] or value["code"] is not None))
        assert prompt["code"] is None, prompt["output"]
        assert f"Restart boxed on {host}" in prompt["output"]
        assert lab.run(host, pid) == before
        client.post("answer", {"number": prompt["number"], "text": answer})
        finished = next(value for name, value in stream if name == "run" and value["code"] is not None)
        assert finished["code"] == code, finished["output"]
    eventually(lambda: lab.run(host, pid) != before)
    assert "service.restart boxed" in lab.inv_ok("audit")


def test_new_log_lines_are_streamed(client: DashboardClient, cluster: Lab) -> None:
    stream = client.events("logs?kind=host&name=w1")
    assert next(stream)[1]
    text = f"a line for the dashboard {os.getpid()}"
    cluster.run("w1", f"systemd-run --wait --quiet --unit nexus-test-line echo '{text}'")
    deadline = time.monotonic() + LIMIT
    for _, lines in stream:
        if any(text in line for line in lines):
            return
        assert time.monotonic() < deadline


def test_browser_claims_no_health_after_the_last_manager_is_lost(cluster: Lab) -> None:
    """The versions stay as they were, and a service's log still works. The page recovers without a reload."""

    def count_green() -> int:
        return int(page.execute_script("return document.querySelectorAll('#services .ok').length"))

    with dashboard(cluster) as url, browser.open_browser() as page:
        browser.open_page(page, url, "")
        browser.wait_until(lambda: "Healthy" in browser.text(page, "#headline"), LIMIT)
        version = browser.text(page, "#services [data-name=version]")
        power_on = [power_off(cluster, host) for host in MANAGERS]
        try:
            print(f"no service is green after {browser.wait_until(lambda: not count_green(), LIMIT):.1f} s")
            browser.wait_until(lambda: "No manager responds" in browser.text(page, "#headline"), LIMIT)
            page.get(url)
            browser.wait_until(lambda: "No manager responds" in browser.text(page, "#headline"), LIMIT)
            browser.save_screenshot(page, "last-manager-lost")
            assert (count_green(), browser.text(page, "#services [data-name=version]")) == (0, version)
            assert "ready" not in browser.text(page, "#figures")
            page.execute_script("document.getElementById('log-service-hello').click()")
            browser.wait_until(lambda: "hello" in browser.text(page, "#output"), LIMIT)
        finally:
            for start in power_on:
                start()
        browser.wait_until(lambda: "Healthy" in browser.text(page, "#headline"), LIMIT)
