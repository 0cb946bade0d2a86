"""The lab's Compose file, known_hosts, image recipe and apt mirrors."""

from __future__ import annotations

import ipaddress
from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import apt, compose, demo_services, engine, keys, node_image
from fabfile.session.artifacts.debian import parse_sites

HOSTS = RESOURCES_DIR / "hosts.yml"


def rendered() -> dict[str, Any]:
    return dict(yaml.safe_load(compose.render_compose("nexus-lab-node:x")))


def test_compose_gives_each_node_unique_addresses() -> None:
    """Cluster addresses are in the network that is reserved for tests."""
    services = rendered()["services"]
    ports = [port for service in services.values() for port in service["ports"]]
    addresses = [service["networks"]["nodes"]["ipv4_address"] for service in services.values()]
    assert list(services) == ["m1", "m2", "m3", "w1", "w2", "lb1", "spare"]
    assert len(set(ports)) == len(ports)
    assert all(port.startswith("127.0.7.") for port in ports)
    assert len(set(addresses)) == 7
    subnet = ipaddress.IPv4Network(compose.SUBNET)
    assert subnet.subnet_of(ipaddress.IPv4Network("198.18.0.0/15"))
    assert all(ipaddress.ip_address(address) in subnet for address in addresses)


def test_every_node_publishes_http_ports() -> None:
    services = rendered()["services"]
    assert services["lb1"]["ports"] == ["127.0.7.6:17022:22", "127.0.7.6:17080:80", "127.0.7.6:17443:443"]
    assert services["m1"]["ports"] == ["127.0.7.1:17022:22", "127.0.7.1:17080:80", "127.0.7.1:17443:443"]


@pytest.mark.parametrize("name", [node.name for node in compose.NODES])
def test_no_node_is_privileged_or_shares_the_machines_cgroups(name: str) -> None:
    service = rendered()["services"][name]
    assert "privileged" not in service
    assert service["cgroup"] == "private"
    assert service["cap_drop"] == ["SYS_RESOURCE"]
    assert not [volume for volume in service["volumes"] if volume.startswith("/")]


def test_compose_file_is_deterministic() -> None:
    """Otherwise Compose would recreate every node at the second `up`."""
    assert compose.render_compose("a") == compose.render_compose("a")


def test_shipped_hosts_are_trusted_lab_nodes() -> None:
    shipped = yaml.safe_load(HOSTS.read_text())
    nodes = {node.name: node for node in compose.NODES}
    for name, host in shipped["hosts"].items():
        assert nodes[name].ssh == host["ssh"]
        assert nodes[name].trusted
        assert host.get("user", shipped["defaults"]["user"]) in nodes[name].users


def test_known_hosts_omits_the_spare() -> None:
    """add-worker pins the spare's key."""
    host_keys = {node.name: f"ssh-ed25519 KEY-{node.name} root@{node.name}" for node in compose.NODES}
    lines = keys.render_known_hosts(host_keys).splitlines()
    assert lines[0] == "127.0.7.1 ssh-ed25519 KEY-m1"
    assert len(lines) == 6
    assert "127.0.7.7" not in "".join(lines)


def test_known_hosts_keeps_entries_that_were_added_later() -> None:
    """A spare that has joined stays pinned, with its current key. Unrelated lines are kept."""
    host_keys = {node.name: f"ssh-ed25519 KEY-{node.name} root@{node.name}" for node in compose.NODES}
    before = (
        keys.render_known_hosts(host_keys) + "127.0.7.7 ssh-ed25519 OLD\n@revoked 127.0.7.1 ssh-rsa R\n10.0.0.9 ssh-rsa X\n"
    )
    assert keys.pinned_nodes(before) == ("spare",)
    known = keys.render_known_hosts(host_keys, before)
    expected = ["127.0.7.7 ssh-ed25519 KEY-spare", "@revoked 127.0.7.1 ssh-rsa R", "10.0.0.9 ssh-rsa X"]
    assert known.splitlines()[6:] == expected
    assert keys.render_known_hosts(host_keys, known) == known
    assert keys.pinned_nodes(keys.render_known_hosts(host_keys)) == ()
    assert keys.pinned_nodes(keys.render_known_hosts(host_keys, members=["127.0.7.1", "127.0.7.7"])) == ("spare",)


def test_worker_nodes_include_the_spare_once_it_is_pinned(tmp_path: Path) -> None:
    assert demo_services.worker_nodes(tmp_path) == ("m1", "w1", "w2")
    keys.known_hosts_file(tmp_path).write_text("127.0.7.7 ssh-ed25519 K\n")
    assert demo_services.worker_nodes(tmp_path) == ("m1", "w1", "w2", "spare")


def test_write_if_changed_does_not_touch_an_identical_file(tmp_path: Path) -> None:
    file = tmp_path / "known_hosts"
    keys.write_if_changed(file, "a\n")
    before = file.stat().st_mtime_ns
    keys.write_if_changed(file, "a\n")
    assert file.stat().st_mtime_ns == before
    keys.write_if_changed(file, "b\n")
    assert file.read_text() == "b\n"
    assert list(tmp_path.iterdir()) == [file]


def test_sites_are_unique_with_debian_first() -> None:
    lines = [
        "Node Source|https://node.example/",
        "Debian|http://a.example/debian/",
        "Debian|http://a.example/debian",
        "$(ORIGIN)|http://b.example/debian-security/",
    ]
    sites = parse_sites(lines, lambda _: [])
    assert sites == ("http://a.example/debian", "http://b.example/debian-security", "https://node.example")


def test_sites_expand_mirror_lists_and_omit_local_sources() -> None:
    lists = {Path("/etc/apt/mirrors/debian.list"): ["https://a.example/debian priority:1", "file:/srv"]}
    lines = ["Debian|mirror+file:/etc/apt/mirrors/debian.list", "Debian|cdrom:[x]", ""]
    assert parse_sites(lines, lambda path: lists[path]) == ("https://a.example/debian",)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("ID=debian\nVERSION_CODENAME=bookworm\n", True),
        ('# x\nID="linuxmint"\nID_LIKE="ubuntu debian"\n', True),
        ("ID=fedora\n", False),
        ('ID="rocky"\nID_LIKE="rhel centos fedora"\n', False),
        ("", False),
    ],
)
def test_debian_like_systems_are_recognized(text: str, expected: bool) -> None:
    """Packages are installed only where apt is the system's package manager."""
    assert apt.is_debian_like(apt.parse_os_release(text)) is expected


def test_both_image_builders_use_the_same_packages_and_script() -> None:
    command = " ".join(node_image.bootstrap_command("bookworm"))
    for package in (*node_image.PACKAGES, "?exact-name(docker-cli)"):  # since Debian 13, docker.io has no client
        assert package in command
        assert package in node_image.render_dockerfile()
    for text in (command, node_image.render_dockerfile()):
        assert "setup.sh /root/nexus-lab" in text
    assert node_image.image_tag() == node_image.image_tag()


@pytest.mark.parametrize("content", [None, "", "no number", "1", "4194304"])
def test_invalid_pid_file_means_no_managed_daemon(tmp_path: Path, content: str | None) -> None:
    """The PID file is missing, malformed or stale, or names another program."""
    if content is not None:
        (tmp_path / "dockerd.pid").write_text(content)
    assert engine.managed_daemon_pid(tmp_path) is None
