"""`inv dashboard` on real hosts: live updates of the page, and commands that are started from it."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from datetime import datetime

import pytest

from tests.e2e.support.lab import ROOT, Lab, eventually
from tests.support import browser
from tests.support.dashboard_client import DashboardClient

LIMIT = 180  # seconds to wait for a change on the page


@pytest.fixture
def dashboard_url(services_lab: Lab, request: pytest.FixtureRequest) -> Iterator[str]:
    """Start the dashboard and yield its URL. An indirect parameter adds options. Ctrl-C must stop it cleanly."""
    argv = services_lab.argv("dashboard", "--no-open", *getattr(request, "param", "").split())
    with subprocess.Popen(
        argv,
        cwd=ROOT,
        env=services_lab.env(),
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        try:
            assert process.stdout
            yield process.stdout.readline().strip()
            process.send_signal(signal.SIGINT)
            assert process.wait(30) == 0
        finally:
            process.kill()  # otherwise, `with` would wait forever after a failure


@pytest.fixture
def client(dashboard_url: str) -> DashboardClient:
    """A client that has logged in and waited for the first complete status."""
    session = DashboardClient(dashboard_url)
    session.log_in()
    eventually(lambda: "Healthy" in session.page(), describe=session.page)
    return session


def newest_epoch(history: str) -> int:
    """Return the highest epoch in the history. Epochs can have gaps, where a manager failed to become primary."""
    return max(map(int, re.findall(r"is primary, epoch (\d+)", history)), default=0)


def drills_since(history: str, since: int) -> str:
    """Return the history's entries for drills that began at or after the Unix time `since`."""
    entries = re.findall(r'<li class="drills">.*?datetime="([^"]+)"(.*?)</li>', history, re.S)
    return "\n".join(text for started_at, text in entries if datetime.fromisoformat(started_at).timestamp() >= since)


def wait_for_part(client: DashboardClient, part: str, text: str, after: int = 0, select: Callable[[str], str] = str) -> None:
    """Wait until this part of the page contains `text` and, if `after` is set, an election with a later epoch.

    `select` narrows the part's HTML to the portion that must contain `text`.
    """
    deadline = time.monotonic() + LIMIT
    for name, value in client.events():
        if name == "parts" and text in select(value.get(part, "")) and (not after or newest_epoch(value[part]) > after):
            return
        assert time.monotonic() < deadline, f"{part} does not contain: {text}"
    raise AssertionError("the event stream ended")


def test_failover_appears_on_the_page(client: DashboardClient, services_lab: Lab) -> None:
    """The live stream reports the election. All six hosts show metrics, without opening a port for them."""
    lab = services_lab
    listening = lab.run("m1", "ss -Hltn | awk '{ print $4 }' | sort")
    eventually(lambda: client.page().count('<dl class="meters">') == 6, describe=client.page)
    primary, epoch = lab.status()["primary"], lab.status()["epoch"]
    lab.run(primary, "systemctl kill --signal KILL nexus-orchestrator")
    wait_for_part(client, "history", "is primary", after=epoch)
    eventually(lambda: "Healthy" in client.page(), describe=client.page)
    assert lab.run("m1", "ss -Hltn | awk '{ print $4 }' | sort") == listening


def test_restart_runs_only_after_confirmation(client: DashboardClient, services_lab: Lab) -> None:
    """Declining changes nothing. Confirming restarts the instances, and the audit log records it."""
    lab = services_lab
    first = next(s for s in lab.status()["services"] if s["name"] == "hello")["instances"][0]
    host, pid = first["host"], f"systemctl show -P MainPID nexus-svc-{first['instance']}.service"
    before = lab.run(host, pid)
    for answer, code in (("n", 1), ("y", 0)):
        assert client.post("run", {"action": "restart", "values": ["hello"]})[0] == 204
        stream = client.events()
        prompt = next(value for name, value in stream if name == "run" and (value["question"] or value["code"] is not None))
        assert prompt["code"] is None, prompt["output"]
        assert f"Restart hello on {host}" in prompt["output"]
        assert lab.run(host, pid) == before
        client.post("answer", {"number": prompt["number"], "text": answer})
        finished = next(value for name, value in stream if name == "run" and value["code"] is not None)
        assert finished["code"] == code, finished["output"]
    eventually(lambda: lab.run(host, pid) != before)
    assert "service.restart hello" in lab.inv_ok("audit")


@pytest.mark.parametrize("dashboard_url", ["--read-only"], indirect=True)
def test_read_only_dashboard_refuses_commands(client: DashboardClient) -> None:
    status, body = client.post("run", {"action": "restart", "values": ["hello"]})
    assert (status, "--read-only" in body) == (409, True)


def test_new_log_lines_are_streamed(client: DashboardClient, services_lab: Lab) -> None:
    stream = client.events("logs?kind=host&name=w1")
    assert next(stream)[1]
    text = f"a line for the dashboard {os.getpid()}"
    services_lab.run("w1", f"systemd-run --wait --quiet --unit nexus-test-line echo '{text}'")
    deadline = time.monotonic() + LIMIT
    for _, lines in stream:
        if any(text in line for line in lines):
            return
        assert time.monotonic() < deadline


def test_failed_host_appears_on_the_page_and_recovers(client: DashboardClient, services_lab: Lab) -> None:
    lab = services_lab
    lab.run("w2", "systemctl kill --signal STOP consul")
    try:
        wait_for_part(client, "hosts", "Consul member is failed")
    finally:
        lab.run("w2", "systemctl kill --signal CONT consul")
    eventually(lambda: "Healthy" in client.page(), 90, client.page)


def test_gameday_drills_appear_while_it_runs(client: DashboardClient, services_lab: Lab) -> None:
    drills = ("kill-service", "stop-primary", "kill-primary")  # the order of a gameday, which --only does not change
    before = services_lab.status()["epoch"]
    started = int(time.time())  # the page also lists earlier drills, with times in whole seconds
    gameday = services_lab.start_inv("chaos.gameday", "--only", ",".join(drills), "--yes")
    try:
        for drill in drills:
            wait_for_part(client, "history", drill, select=lambda history: drills_since(history, started))
            assert gameday.poll() is None or drill == drills[-1]
        assert gameday.wait(600) == 0
    finally:
        gameday.kill()
        gameday.wait()
    eventually(lambda: "Healthy" in client.page(), describe=client.page)
    assert newest_epoch(client.page()) >= before + 2


def test_browser_shows_a_failover(dashboard_url: str, services_lab: Lab) -> None:
    """The primary's host loses power. The page shows the unreachable host, the new primary and the recovery."""
    services_lab.inv_ok("promote", "m2", "--yes")  # m1 may run a service's only instance, which would block the drill
    services_lab.inv_ok("chaos.stop-host", "--target", "m2", "--dry-run")
    with browser.open_browser() as page:
        browser.open_page(page, dashboard_url, "")
        browser.wait_until(lambda: "Healthy" in browser.text(page, "#headline"), LIMIT)
        before = services_lab.status()
        drill = services_lab.start_inv("chaos.stop-host", "--target", before["primary"], "--yes")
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
