"""The dashboard's HTTP application: authentication, cross-site protection, live updates and actions."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from tests.support.samples.dashboard import one_dead

from .conftest import RunningDashboard

Start = Callable[..., RunningDashboard]


def test_login_link_works_only_once(run_dashboard: Start) -> None:
    """It may be found later, in a browser history or in `ps`."""
    dashboard = run_dashboard()
    assert dashboard.get(dashboard.base_path)[0] == 403
    dashboard.log_in()
    status, html, headers = dashboard.get(dashboard.base_path)
    assert (status, "Healthy" in html) == (200, True)
    assert "unsafe" not in headers["Content-Security-Policy"]
    second = dashboard.get(dashboard.auth.link.partition(str(dashboard.port))[2], Cookie="")
    assert (second[0], "works in one browser" in second[1], "Set-Cookie" in second[2]) == (403, True, False)


def test_browser_arguments_do_not_contain_the_link(run_dashboard: Start, tmp_path: Path) -> None:
    """Other users can read a browser's arguments, so the browser gets a private file that redirects to the link."""
    dashboard = run_dashboard()
    browser = tmp_path / "browser"
    browser.write_text('#!/bin/sh\necho "$@"\nstat -c %a "${1#file://}"\ncat "${1#file://}"\n')
    browser.chmod(0o755)
    # A separate process, because webbrowser reads BROWSER only once.
    script = "from fabfile.observe.dashboard.server import open_in_browser\nwith open_in_browser(input()): pass"
    env = {"PATH": os.environ["PATH"], "DISPLAY": ":0", "BROWSER": str(browser)}
    result = subprocess.run(
        [sys.executable, "-c", script], input=dashboard.auth.link, cwd=RESOURCES_DIR, env=env, capture_output=True, text=True
    )
    arguments, mode, page = result.stdout.splitlines()
    assert dashboard.auth.link.rpartition("/")[2] not in arguments
    assert mode == "600"
    assert f'content="0;url={dashboard.auth.link}"' in page
    assert not Path(arguments.removeprefix("file://")).exists()
    path = dashboard.auth.link.partition(str(dashboard.port))[2]
    assert dashboard.get(path, Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="navigate")[0] == 303


def test_cookie_is_scoped_to_a_secret_path(run_dashboard: Start) -> None:
    """Browsers send cookies to every port of a host, and another user's server must not receive this one."""
    dashboard = run_dashboard()
    _, _, headers = dashboard.get(dashboard.auth.link.partition(str(dashboard.port))[2])
    assert f"Path={dashboard.base_path}; HttpOnly; SameSite=Lax" in headers["Set-Cookie"]
    assert len(dashboard.base_path) > 20


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "evil.example"},
        {"Host": "evil.example:80"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
        {"Cookie": ""},
        {"Cookie": "nexus=wrong"},
        {"Cookie": "nexus=\x80;;="},
    ],
)
def test_other_sites_and_hosts_are_refused(run_dashboard: Start, headers: dict[str, str]) -> None:
    """This covers DNS rebinding, a script on another site, and a page on another loopback port."""
    dashboard = run_dashboard()
    dashboard.log_in()
    assert dashboard.get(dashboard.base_path)[0] == 200
    for name in ("", "live", "page.js"):
        assert dashboard.get(dashboard.base_path + name, **headers)[0] == 403


@pytest.mark.parametrize("headers", [{}, {"X_Nexus": "1"}, {"Origin": "http://127.0.0.1"}])
def test_post_requires_origin_and_custom_header(run_dashboard: Start, headers: dict[str, str]) -> None:
    """A form on another site can send neither."""
    dashboard = run_dashboard()
    dashboard.log_in()
    assert dashboard.get(dashboard.base_path + "look", "POST", {}, **headers)[0] == 403
    assert not dashboard.refreshes
    assert dashboard.post("look", {}) == (204, "")
    assert dashboard.refreshes


def test_oversized_request_body_is_rejected(run_dashboard: Start) -> None:
    """The server buffers a body before authentication, so a large one could fill the disk."""
    assert run_dashboard().get("/", "POST", "x" * 20_000)[0] == 413


def test_a_change_is_pushed_without_polling(run_dashboard: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the changed parts are sent."""
    dashboard = run_dashboard()
    wait = dashboard.state.wait
    monkeypatch.setattr(dashboard.state, "wait", lambda version, _: wait(version, 120))  # longer than the client's timeout
    dashboard.log_in()
    stream = dashboard.events()
    name, parts = next(stream)
    assert (name, len(parts)) == ("parts", 9)
    assert next(stream)[0] == "now"
    dashboard.state.update(lambda _: one_dead(time.time()))
    changed = next(value for name, value in stream if name == "parts")
    assert "w2 is unreachable" in changed["headline"]
    dashboard.state.update(lambda state: replace(state, drills=()))
    assert next(value for name, value in stream if name == "parts").keys() == {"drills", "history"}
    monkeypatch.setattr(dashboard.state, "wait", wait)
    dashboard.state.update(lambda state: state)  # wakes the stream so that the server can stop


def test_read_only_dashboard_has_no_actions(run_dashboard: Start) -> None:
    dashboard = run_dashboard()
    dashboard.log_in()
    status, body = dashboard.post("run", {"action": "restart", "values": ["web"]})
    assert (status, "--read-only" in body) == (409, True)
    assert "data-action" not in dashboard.get(dashboard.base_path)[1]


@pytest.mark.parametrize("body", ["text", [], {"action": "destroy"}, {"action": "restart", "values": ["--yes"]}])
def test_invalid_action_request_is_rejected(run_dashboard: Start, body: object) -> None:
    dashboard = run_dashboard(program=["false"])
    dashboard.log_in()
    assert dashboard.post("run", body)[0] == 409


def test_text_from_hosts_is_escaped(run_dashboard: Start) -> None:
    """A compromised host can send anything."""
    state = one_dead(time.time())
    hostile = replace(state.host_readings["w2"], error="w2: <img src=x onerror=alert(1)>\u202e")
    dashboard = run_dashboard(replace(state, host_readings={**state.host_readings, "w2": hostile}))
    dashboard.log_in()
    html = dashboard.get(dashboard.base_path)[1]
    assert "&lt;img src=x" in html
    assert "<img" not in html
    assert "\u202e" not in html


def test_only_html_drill_reports_are_served(run_dashboard: Start, tmp_path: Path) -> None:
    dashboard = run_dashboard()
    dashboard.log_in()
    (tmp_path / "a.html").write_text("<p>report")
    (tmp_path / "a.json").write_text("{}")
    (tmp_path.parent / "secret.html").write_text("secret")
    status, html, headers = dashboard.get(dashboard.base_path + "drills/a.html")
    assert (status, html) == (200, "<p>report")
    assert "script-src" not in headers["Content-Security-Policy"]
    for name in ("a.json", "../secret.html", "%2e%2e/secret.html", "..%2fsecret.html", ".hidden.html", "b.html"):
        assert dashboard.get(f"{dashboard.base_path}drills/{name}")[0] == 404


def test_log_lines_are_streamed(run_dashboard: Start) -> None:
    dashboard = run_dashboard()
    dashboard.log_in()
    assert list(dashboard.events("logs?kind=service&name=web")) == [("lines", ["service web"]), ("lines", ["more"])]
