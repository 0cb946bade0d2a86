"""Consul's API socket on a real host: who can use it, and the manual commands from docs/guides/consul-access.md."""

from __future__ import annotations

from tests.e2e.support.lab import Lab

CURL = "curl -sS --unix-socket /run/consul/http.sock"
_IMPOSTOR = "systemd-run --quiet --collect --unit=impostor --uid=daemon python3 -u -m http.server -b 127.0.0.1 8500"


def test_other_users_can_neither_open_nor_replace_the_socket(lab: Lab) -> None:
    for user in ("daemon", "caddy"):
        for attempt in (f"{CURL} http://localhost/v1/status/leader", "touch /run/consul/x", "mv /run/consul /run/x"):
            assert lab.run("lb1", f"runuser -u {user} -- {attempt} >/dev/null 2>&1 || echo denied").strip() == "denied"
    assert lab.run("lb1", "stat -c '%a %U:%G' /run/consul /run/consul/http.sock").splitlines() == [
        "750 consul:consul-api",
        "660 consul:consul-api",
    ]


def test_impostor_on_port_8500_receives_no_request(lab: Lab) -> None:
    lab.run("m1", _IMPOSTOR)
    try:
        lab.eventually("m1", "curl -s -o /dev/null http://127.0.0.1:8500/control")
        lab.run("m1", "systemctl stop consul; systemctl restart nexus-worker nexus-metrics")
        assert lab.inv("consul", "--host", "m1", "--", "members").returncode != 0
        assert "socket is unreachable" in lab.inv("ui", "--host", "m1").stderr
        lab.run("m1", "systemctl start consul")
        lab.wait_healthy()
        log = lab.run("m1", "journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID impostor)")
        assert "GET /control" in log
        assert "/v1/" not in log
    finally:
        lab.run("m1", "systemctl stop impostor; systemctl start consul")


def test_documented_manual_commands_work(lab: Lab) -> None:
    members = "env -u CONSUL_HTTP_ADDR consul members -http-addr=unix:///run/consul/http.sock"
    assert "alive" in lab.run("w1", members)
    lab.inv_ok("consul", "--host", "m1", "--", "services", "register", "-name=manual", "-address=198.18.7.99", "-port=9000")
    try:
        lab.eventually("w1", f"{CURL} http://localhost/v1/catalog/service/manual | grep -q 9000")
    finally:
        lab.consul("m1", "services deregister -id=manual")
