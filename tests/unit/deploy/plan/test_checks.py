"""Tests for the preflight checks that run before a deploy changes anything."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import HostError, InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Service, Services
from fabfile.deploy.plan.checks import (
    check_admin_access,
    check_docker_installable,
    check_duplicate_names,
    check_firewall_coexistence,
    check_former_workers,
    check_host_requirements,
    check_primary,
    check_ssh_port_conflicts,
    require_reachable,
)
from fabfile.session.console.output import print_errors
from fabfile.session.facts.model import Facts, UnmanagedFirewall
from nexus_agents.protocol.spec import CheckKind, HealthCheck, NetworkMode, PortMapping, PortProtocol
from tests.support.refusals import refused
from tests.support.samples.cluster import ADDRESSES, CLUSTER, bare_facts


def test_noexec_mount_is_refused() -> None:
    """noexec on Consul's directory blocks every deploy. On dpkg's directory it blocks only a Docker installation."""
    noexec_var = bare_facts(noexec={"/var/lib/dpkg": "/var"})
    check_host_requirements({"w1": noexec_var})
    with pytest.raises(InputError) as caught:
        check_host_requirements({"w1": noexec_var, "w2": bare_facts(noexec={"/usr/local/bin": "/usr/local"})})
    assert list(caught.value.problems) == [
        "w2: /usr/local/bin is on /usr/local, which is mounted noexec, so Consul cannot run there; "
        "on the host, run mount -o remount,exec /usr/local and remove noexec from /etc/fstab"
    ]
    check_docker_installable((), {"w1": noexec_var})
    check_docker_installable(("w2",), {"w1": noexec_var, "w2": bare_facts()})
    with pytest.raises(InputError, match="w1: /var/lib/dpkg is on /var, which is mounted noexec, so Docker") as caught:
        check_docker_installable(("w1", "w2"), {"w1": noexec_var, "w2": bare_facts()})
    assert "nothing was changed" in caught.value.hint


@pytest.mark.parametrize("primary", [None, "m1", "mw1", "all1"])
def test_known_or_absent_primary_is_accepted(primary: str | None) -> None:
    check_primary(CLUSTER, primary)


def test_primary_missing_from_inventory_is_refused() -> None:
    with refused(Refusal.UNLISTED_PRIMARY, naming="m9") as caught:
        check_primary(CLUSTER, "m9")
    assert caught.value.hint == "add m9 to hosts.yml as a manager"


def test_removing_manager_role_from_primary_is_refused() -> None:
    """The hint suggests promoting another manager, not restoring the role."""
    with refused(Refusal.PRIMARY_DEMOTED, naming=("w1", "hosts.yml")) as caught:
        check_primary(CLUSTER, "w1", ["mw1", "m1"])
    assert caught.value.hint == "run inv host.promote mw1, then run this command again"


def test_removing_worker_role_is_refused_while_services_run() -> None:
    """No agent would be left to restart or deregister the instances."""
    former = [CLUSTER.host("m1"), CLUSTER.host("lb1")]
    check_former_workers(former, {"w1": ["web"]})
    with refused(Refusal.HOST_HAS_SERVICES, naming=("lb1", "api, web")) as caught:
        check_former_workers(former, {"lb1": ["web", "api"]})
    assert "inv host.drain lb1, then" in caught.value.hint


def test_second_machine_with_name_of_live_host_is_refused() -> None:
    """A machine that was just wiped still has the member's address, so it is not a duplicate."""
    facts = {name: bare_facts(addresses=(("eth0", "10.0.0.9"),)) for name in ("w1", "m1")}
    bare = [CLUSTER.host("w1"), CLUSTER.host("m1")]
    check_duplicate_names(bare, facts, {"w1": "10.0.0.9", "m1": "203.0.113.1", "lb1": "10.0.0.3"})
    with refused(Refusal.DUPLICATE_HOST_NAME, naming=("w1", "10.0.0.2", "192.0.2.2")) as caught:
        check_duplicate_names(bare, facts, {"w1": "10.0.0.2"})
    assert "inv host.replace w1 192.0.2.2" in caught.value.hint


def test_supported_hosts_meet_requirements() -> None:
    """systemd 245 is the version in Ubuntu 20.04."""
    check_host_requirements(
        {
            "a": bare_facts(systemd=245),
            "b": bare_facts(machine="aarch64"),
            "c": bare_facts(machine="armv7l", bits=32),
            "d": bare_facts(python=(3, 10)),
        }
    )


def test_all_unmet_requirements_are_reported_together() -> None:
    with pytest.raises(InputError) as caught:
        check_host_requirements(
            {
                "a": bare_facts(machine="riscv64"),
                "b": bare_facts(python=(3, 9, 2), systemd=241),
                "ok": bare_facts(),
                "c": bare_facts(python=(), systemd=0, not_regular=frozenset({"/etc/consul.d/consul.hcl"})),
            }
        )
    assert list(caught.value.problems) == [
        "a: unsupported architecture riscv64 (supported: amd64, arm64, armv7)",
        "b: requires python3 3.10 or newer as /usr/bin/python3, found 3.9.2",
        "b: requires systemd 245 or newer, found 241",
        "c: requires python3 3.10 or newer as /usr/bin/python3, found none",
        "c: requires systemd 245 or newer, found none",
        "c: /etc/consul.d/consul.hcl exists and is not a regular file",
    ]


def test_unreachable_hosts_are_reported_together_with_hints(capsys: pytest.CaptureFixture[str]) -> None:
    require_reachable([])
    with pytest.raises(InputError) as caught:
        require_reachable([HostError("a", "closed", "is it up?"), HostError("b", "refused", "load the key")])
    assert caught.value.problems == ("a: closed", "b: refused")
    print_errors(caught.value)
    lines = ["error: a: closed", "hint: is it up?", "error: b: refused", "hint: load the key"]
    assert capsys.readouterr().err.splitlines() == lines


def test_service_port_must_differ_from_workers_ssh_port() -> None:
    services = Services(
        tuple(
            Service(name=n, check=HealthCheck(kind=CheckKind.TCP), command=("x",), port=p, network=NetworkMode.HOST, line=2)
            for n, p in (("a", 2222), ("b", 8080))
        ),
        Path("s.yml"),
    )
    facts = {name: bare_facts(ssh_port=2222) for name in ("m1", "w1", "mw1")}
    with pytest.raises(InputError) as caught:
        check_ssh_port_conflicts(CLUSTER, services, facts)
    assert caught.value.problems == (
        "s.yml:2: services.a.port: 2222 is the SSH port of w1",
        "s.yml:2: services.a.port: 2222 is the SSH port of mw1",
    )
    mappings = (
        PortMapping(host=2222, container=22, public=True),
        PortMapping(host=2222, container=2222, protocol=PortProtocol.UDP),
    )
    with pytest.raises(InputError, match=r"services\.git\.publish: 2222 is the SSH port of w1"):
        check_ssh_port_conflicts(
            CLUSTER,
            Services((Service(name="git", check=HealthCheck(kind=CheckKind.TTL), image="x", ports=mappings),)),
            {"w1": facts["w1"]},
        )
    check_ssh_port_conflicts(
        CLUSTER,
        Services((Service(name="vpn", check=HealthCheck(kind=CheckKind.TTL), image="x", ports=mappings[1:]),)),
        {"w1": facts["w1"]},
    )
    check_ssh_port_conflicts(CLUSTER, services, {"m1": facts["m1"], "w1": bare_facts(ssh_port=22), "mw1": bare_facts()})
    check_ssh_port_conflicts(
        CLUSTER, Services((Service(name="c", check=HealthCheck(kind=CheckKind.TTL), command=("x",)),)), {"w1": bare_facts()}
    )


def facts_with_client(client: str | None) -> dict[str, Facts]:
    return {
        "m1": bare_facts(ssh_client=client, addresses=(("eth0", "10.0.0.1"),)),
        "w1": bare_facts(addresses=(("eth0", "10.0.0.2"),)),
    }


@pytest.mark.parametrize(
    ("client", "admin_from"),
    [
        ("203.0.113.7", ()),
        ("203.0.113.7", ("203.0.113.0/24",)),
        ("203.0.113.7", ("203.0.113.7/32",)),
        ("203.0.113.7", ("2001:db8::/48", "203.0.113.0/24")),
        ("2001:db8::1", ("203.0.113.0/24", "2001:db8::/48")),
        ("fe80::1%eth0", ("fe80::/10",)),
        ("10.0.0.2", ("203.0.113.0/24",)),
        ("10.0.0.1", ("203.0.113.0/24",)),
        (None, ("203.0.113.0/24",)),
    ],
)
def test_admin_check_accepts_allowed_or_unknown_client(client: str | None, admin_from: tuple[str, ...]) -> None:
    """A client is allowed if it is in `admin_from` or is a cluster host."""
    check_admin_access(replace(CLUSTER, admin_from=admin_from), facts_with_client(client), ADDRESSES)


@pytest.mark.parametrize(
    ("client", "admin_from"),
    [
        ("198.51.100.1", ("203.0.113.0/24",)),
        ("198.51.100.1", ("2001:db8::/48",)),
        ("2001:db9::1", ("2001:db8::/48",)),
        ("2001:db8::1", ("0.0.0.0/0",)),
        ("10.0.0.9", ("203.0.113.0/24",)),
    ],
)
def test_deploy_that_would_lock_out_operator_is_refused(client: str, admin_from: tuple[str, ...]) -> None:
    with refused(Refusal.OPERATOR_LOCKOUT, naming=client) as caught:
        check_admin_access(replace(CLUSTER, admin_from=admin_from), facts_with_client(client), ADDRESSES)
    assert f"add {client} to admin_from in hosts.yml" in caught.value.hint


def test_admin_from_is_ignored_when_firewall_is_disabled() -> None:
    cluster = replace(CLUSTER, admin_from=("203.0.113.0/24",), firewall=False)
    check_admin_access(cluster, facts_with_client("198.51.100.1"), ADDRESSES)


def test_firewall_coexist_with_firewalld_is_refused() -> None:
    """The hint gives the equivalent firewalld commands."""
    coexisting = replace(CLUSTER.host("lb1"), firewall_coexist=True)
    facts = {"lb1": bare_facts(unmanaged_firewalls=(UnmanagedFirewall("firewalld", True),))}
    with refused(Refusal.FIREWALLD_UNSUPPORTED, naming="lb1") as caught:
        check_firewall_coexistence([coexisting], facts)
    assert "--add-port=8302/udp" in caught.value.hint
    assert "--zone=trusted --add-interface=nexus-wg" in caught.value.hint
    assert "--add-service=http" in caught.value.hint
    check_firewall_coexistence([CLUSTER.host("lb1")], facts)
    check_firewall_coexistence([coexisting], {"lb1": bare_facts(unmanaged_firewalls=(UnmanagedFirewall("iptables", True),))})
