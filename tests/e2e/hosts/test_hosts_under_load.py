"""Hosts that join, leave, change roles and change addresses under load, without failed requests."""

from __future__ import annotations

from http.client import HTTPException
from pathlib import Path

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from tests.e2e.support.cluster_state import fingerprint, member_address
from tests.e2e.support.lab import Lab, consul_pids, eventually

HELLO, SPARE = (LoadTarget(address, "hello.lab.test") for address in ("127.0.7.6", "198.18.7.17"))


def is_serving(target: LoadTarget) -> bool:
    try:
        return fetch(target, make_tls_context(target))[0] == 200
    except (OSError, HTTPException):
        return False


def test_load_balancer_joins_changes_roles_and_leaves(services_lab: Lab) -> None:
    lab, before = services_lab, services_lab.inventory.read_text()
    entry = "{ssh: 127.0.7.7, roles: [%s]}"
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            options = ("--roles", "loadbalancer", "--fingerprint", fingerprint(lab, "spare"))
            lab.inv_ok("host.add", "127.0.7.7", *options, "--yes")
            eventually(lambda: is_serving(SPARE))
            with_lb2 = lab.inventory.read_text()
            assert f"lb2: {entry % 'loadbalancer'}" in with_lb2
            lab.inventory.write_text(with_lb2.replace(entry % "loadbalancer", entry % "loadbalancer, worker"))
            lab.deploy()
            assert lab.run("spare", "systemctl is-active nexus-worker nexus-balancer").split() == ["active"] * 2
            lab.inventory.write_text(with_lb2)
            lab.deploy()
            assert lab.run("spare", "systemctl is-active nexus-worker", check=False) == "inactive\n"
            assert is_serving(SPARE)
            lab.inv_ok("host.remove", "lb2", "--yes")
        assert not load.failed(), load.failed()[:5]
        assert lab.inventory.read_text() == before
    finally:
        if "lb2" in lab.inventory.read_text():
            lab.inv("host.remove", "lb2", "--yes", "--allow-downtime")
            lab.inventory.write_text(before)
    lab.wait_healthy()
    assert "PASS" in lab.inv_ok("verify", "--history")


def test_manager_and_worker_change_address_in_one_deploy(services_lab: Lab, tmp_path: Path) -> None:
    """Only the endpoints in the peer lists change. Consul keeps its mesh addresses and is not restarted."""
    lab, pids = services_lab, consul_pids(services_lab)
    moves = {"m2": ("198.18.7.12", "198.18.7.112"), "w2": ("198.18.7.15", "198.18.7.115")}
    for host, (old, new) in moves.items():
        assert f"inet {old}/" in lab.run(host, "ip -4 -o addr")
        lab.run(host, f"ip addr add {new}/24 dev eth0")
    text = lab.inventory.read_text()
    for host, (_, new) in moves.items():
        line = next(x for x in text.splitlines() if x.strip().startswith(f"{host}:"))
        text = text.replace(line, line.replace("{", f"{{address: {new}, ", 1))
    moved = Lab(lab.inventory.with_name(f"{tmp_path.name}.yml"))
    moved.inventory.write_text(text)
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            moved.deploy()
            for host, (_, new) in moves.items():
                assert member_address(lab, host) == lab.mesh_address(host)
                for other in ("m1", "m3", "w1", "lb1"):
                    first_endpoint = lab.run(other, f"grep '^{host} ' /etc/nexus/mesh.peers").split()[3]
                    assert first_endpoint == f"{new}:8302", (other, host)
            assert "nothing to do" in moved.inv_ok("plan")
            lab.deploy()  # moves both hosts back
        assert consul_pids(lab) == pids
        assert not load.failed(), load.failed()[:5]
    finally:
        lab.deploy()
        for host, (_, new) in moves.items():
            lab.run(host, f"ip addr del {new}/24 dev eth0", check=False)
        lab.deploy()  # the peer lists still have the deleted addresses as further endpoints
    lab.wait_healthy()
    assert "PASS" in lab.inv_ok("verify", "--history")
