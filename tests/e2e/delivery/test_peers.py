"""Transfers between hosts through the mesh: faults, and attacks from services and from an ineligible worker."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.lab.demo_services import DEMO_IMAGE, ensure_demo_image
from nexus_agents.delivery.peer_client import artifact_url
from nexus_agents.delivery.store import ROOT, version_path
from nexus_agents.protocol.delivery import FILE_PORT, PEER_PORT, Artifact
from nexus_agents.protocol.peers import FetchError, FetchEvent
from tests.e2e.support.lab import Lab
from tests.e2e.support.peers import (
    CONNECT,
    TICKET,
    check_layer_reuse,
    copy,
    create_image,
    create_site,
    fetch,
    grant,
    request_command,
)
from tests.e2e.support.workloads import set_services


def outcome(event: FetchEvent) -> tuple[str, list[FetchError]]:
    return event.origin, [failure.error for failure in event.failures]


@pytest.fixture
def image(lab: Lab) -> Artifact:
    """An image that w2 may fetch from w1 and m1."""
    artifact = create_image(lab, "w1")
    copy(lab, artifact, "w1", "m1")
    for origin in ("w1", "m1"):
        grant(lab, origin, artifact, "w2")
    return artifact


def test_only_missing_layers_travel(lab: Lab) -> None:
    check_layer_reuse(lab, "w1", "w2")


def test_second_name_of_an_image_needs_only_its_index(lab: Lab) -> None:
    copy(lab, image := create_image(lab, "w1"), "w1", "w2")
    shared = replace(image, name=image.name.replace("/copied:", "/shared:"))
    lab.run("w1", f"docker tag {image.name} {shared.name}")
    copy(lab, shared, "w1", "w2")
    lab.run("w2", f"docker image inspect {shared.name}")
    requests = "journalctl -u 'nexus-peer*'"
    lab.eventually("w1", f"{requests} | grep -F {artifact_url(shared)}/index")
    assert f"{artifact_url(shared)}/config" not in lab.run("w1", requests)


def test_caddy_can_read_fetched_static_files(lab: Lab) -> None:
    site = create_site(lab, "w1")
    copy(lab, site, "w1", "lb1")
    read = f"cat {version_path(site, ROOT)}/index.html"
    assert lab.run("lb1", f"runuser -u caddy {read}") == lab.run("w1", read)
    copy(lab, site, "lb1", "w2")


def test_corrupt_image_comes_from_the_next_origin(lab: Lab, image: Artifact) -> None:
    lab.run("w1", f"docker tag {create_image(lab, 'w1', image).name} {image.name}")
    assert outcome(fetch(lab, "w2", image, "w1", "m1")) == ("m1", [FetchError.CORRUPT])


def test_fetch_stops_before_the_disk_is_full(lab: Lab, image: Artifact) -> None:
    small_disk = """unshare --mount sh -c 'mount -t tmpfs -o size=130m tmpfs /var/tmp && exec "$@"' sh"""
    assert outcome(fetch(lab, "w2", image, "w1", prefix=small_disk)) == ("", [FetchError.DISK_FULL])
    assert outcome(fetch(lab, "w2", image, "w1")) == ("w1", [])


def test_origin_that_dies_during_a_transfer_is_replaced(lab: Lab, image: Artifact) -> None:
    """After a quarter of the image, w1 sends nothing more, not even a reset."""
    rules = f"type filter hook output priority 0; tcp sport {PEER_PORT} quota over 1 mbytes drop;"
    lab.run("w1", "nft -f -", stdin=f"table inet dying {{\nchain output {{ {rules} }}\n}}\n")
    try:
        assert outcome(fetch(lab, "w2", image, "w1", "m1")) == ("m1", [FetchError.UNREACHABLE])
    finally:
        lab.run("w1", "nft delete table inet dying")


def test_ineligible_worker_gets_nothing_with_a_stolen_ticket(lab: Lab) -> None:
    private, public = create_site(lab, "w1"), create_site(lab, "w1")
    grant(lab, "w1", private, "m1")
    copy(lab, public, "w1", "w2")
    assert outcome(fetch(lab, "w2", private, "w1")) == ("", [FetchError.DENIED])
    assert outcome(fetch(lab, "lb1", private, "w1")) == ("", [FetchError.DENIED])
    flood = f"{CONNECT}[connect('{lab.mesh_address('w1')}', {PEER_PORT}) for _ in range(300)]"
    lab.run("w2", "python3", stdin=flood)
    assert outcome(fetch(lab, "m1", private, "w1")) == ("w1", [])


def test_services_cannot_connect_even_with_a_ticket(lab: Lab) -> None:
    idle = {"command": ["sleep", "infinity"], "labels": {"host": "w2"}}
    file = lab.inventory.with_name("services.yml")
    file.write_text("services:\n")
    host_python = ["/usr/bin:/usr/bin:ro", "/usr/lib:/usr/lib:ro", "/usr/lib:/lib:ro", "/usr/lib64:/lib64:ro"]
    entries = {
        "isolated": idle,
        "on-host": {**idle, "network": "host"},
        "as-root": {**idle, "network": "host", "user": "root"},
        "container": {"image": DEMO_IMAGE, "network": "host", "labels": {"host": "w2"}, "volumes": host_python},
    }
    ensure_demo_image(["w2"])
    set_services(lab, entries)
    try:
        lab.deploy()
        grant(lab, "w1", site := create_site(lab, "w1"), "w2")
        targets = (("w1", PEER_PORT), ("w2", PEER_PORT), ("m2", FILE_PORT))
        request = f"POST {artifact_url(site)}/index"
        attack = "".join(f"{request_command(lab.mesh_address(h), port, request, TICKET)}; " for h, port in targets)
        attack += "ls /run/nexus-peer 2>/dev/null; :"
        assert lab.run("w2", attack).split()[:2] == ["200", "403"]
        for service in entries:
            result = lab.inv("service.exec", service, "--", "sh", "-c", attack)
            assert result.stdout.split() == ["0"] * 3, result
    finally:
        file.write_text("services: {}\n")
        lab.deploy()


def test_transfers_work_without_the_managed_firewall(restored_lab: Lab, tmp_path: Path) -> None:
    lab = restored_lab.variant(tmp_path, "cluster: lab\n", "cluster: lab\nfirewall: false\n")
    lab.deploy()
    copy(lab, create_site(lab, "w1"), "w1", "w2")
