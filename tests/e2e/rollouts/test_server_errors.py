"""A deploy succeeds only if the site works, even without a `check`."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from tests.e2e.support.lab import Lab, eventually, services
from tests.e2e.support.workloads import is_serving, python_command, set_services

SITE = LoadTarget("127.0.7.6", "site.lab.test")
_PROGRAM = """
import http.server as h, os, time
ready = time.time() + 45 * (os.environ["FAULT"] == "loading")
class C(h.BaseHTTPRequestHandler):
    def do_GET(s):
        if fault := os.environ["FAULT"]: print("Error:", fault, flush=True)
        if s.path == "/up": fault = ""
        elif fault == "close": return
        else: time.sleep(999 if fault == "hang" else max(ready - time.time(), 8 * (fault == "slow")))
        if fault in ("loading", "slow") and s.headers["X-Forwarded-For"]: fault = ""
        if fault == "loop" or (fault == "login" and not s.headers["Cookie"]): fault = "302"
        s.send_response(int(fault) if fault.isdigit() else 500 if fault else 200)
        s.send_header("Location", "/")
        s.send_header("Set-Cookie", "a=b")
        s.end_headers()
    def log_message(s, *a): pass
h.ThreadingHTTPServer(("", int(os.environ["PORT"])), C).serve_forever()
"""


def site(fault: str = "", **settings: Any) -> dict[str, Any]:
    entry = {"command": python_command(_PROGRAM), "env": {"FAULT": fault}, "port": 8000, "domain": SITE.domain}
    return {"site": entry | {"replicas": 2} | settings}


def deploy(lab: Lab, entries: dict[str, Any], *, exit_code: int) -> str:
    set_services(lab, entries)
    result = lab.inv("deploy", "--yes", timeout=400)
    print(output := result.stdout + result.stderr)
    assert result.returncode == exit_code
    return output


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Lab:
    lab.inventory.with_name("services.yml").write_text("services:\n")
    return lab


def test_broken_site_fails_every_deploy_and_is_reported(cluster: Lab) -> None:
    for _ in range(2):
        assert "| Error: no such table" in deploy(cluster, site("no such table"), exit_code=1)
    with LoadGenerator(SITE, rate=5):
        eventually(lambda: "most requests to site fail" in cluster.inv_ok("status"))


def test_version_with_server_errors_does_not_replace_a_working_one(cluster: Lab) -> None:
    deploy(cluster, site(), exit_code=0)
    eventually(lambda: is_serving(SITE))
    with LoadGenerator(SITE, rate=5) as load:
        output = deploy(cluster, site("missing setting", port=8001), exit_code=1)
    assert "| Error: missing setting" in output
    assert "must listen" not in output
    assert load.samples
    assert not load.failed()


def test_every_kind_of_fault_is_reverted_and_a_slow_version_is_not(cluster: Lab) -> None:
    """All update at once, because each failure takes a minute."""
    broken, working = ("hang", "close", "400", "503", "loop", "login"), ("loading", "slow", "401")
    settings = {"hang": {"check": "/up"}, "400": {"check": {"exec": ["true"]}}}

    def sites(*faults: str) -> dict[str, Any]:
        return {
            f"s-{f}": site(f if f in faults else "", domain=f"s-{f}.lab.test", replicas=1, **settings.get(f, {}))["site"]
            for f in (*broken, *working)
        }

    deploy(cluster, site() | sites(), exit_code=0)
    with ExitStack() as stack:
        loads = [stack.enter_context(LoadGenerator(replace(SITE, domain=f"s-{f}.lab.test"), rate=2)) for f in broken]
        output = deploy(cluster, sites(*broken, *working), exit_code=1)
    states = {name: entry.get("rollout", {}).get("state") for name, entry in services(cluster).items()}
    assert {name for name, state in states.items() if state == "reverted"} == {f"s-{fault}" for fault in broken}
    assert output.count("set check.route") == len(broken)
    assert [load.failed() for load in loads] == [[]] * len(broken)
    cluster.inventory.with_name("services.yml").write_text("services:\n")


def test_only_instance_serves_its_other_pages_while_its_route_fails(cluster: Lab) -> None:
    alone, other_page = {"replicas": 1, "update": "stop-first", "auto_revert": False}, replace(SITE, path="/up")
    deploy(cluster, site(**alone), exit_code=0)
    with LoadGenerator(other_page, rate=2) as load:
        deploy(cluster, site("503", **alone), exit_code=1)
    assert len(load.failed()) < len(load.samples) / 4  # Debian's Caddy holds no request during the gap
    assert is_serving(other_page)
    deploy(cluster, site("503", **alone, check={"route": "/up"}), exit_code=0)


def test_missing_host_path_is_refused(cluster: Lab) -> None:
    set_services(cluster, site(volumes=["/path/to/data:/data"], replicas=1))
    result = cluster.inv("deploy", "--yes")
    assert result.returncode
    assert "/path/to/data does not exist on m1, w1, w2" in result.stderr


def test_crashing_service_fails_every_deploy(cluster: Lab) -> None:
    crash = {"command": ["sh", "-c", "echo missing setting; exit 3"], "port": 8000, "domain": "crash.lab.test"}
    for _ in range(2):
        assert "missing setting" in deploy(cluster, site() | {"crash": crash}, exit_code=1)
