"""A deploy uploads a version once, and the other workers fetch it. The tests build on each other."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.delivery import PEER_PORT
from tests.e2e.support.built_images import create_context, image_id, index_pages
from tests.e2e.support.cluster_state import WORKERS, fingerprint
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.workloads import set_services

SIZE = 12_000_000  # bytes that cannot be compressed
NO_DOCKER = {"DOCKER_HOST": "unix:///nonexistent"}


@contextmanager
def input_rule(lab: Lab, rule: str) -> Iterator[None]:
    table = f"table inet uploads {{\nchain input {{\ntype filter hook input priority -10\n{rule}\n}}\n}}\n"
    for host in WORKERS:
        lab.run(host, "nft -f -", stdin=table)
    try:
        yield
    finally:
        for host in WORKERS:
            lab.run(host, "nft delete table inet uploads")


def count_uploads(lab: Lab) -> int:
    """Deploy, and return how many times SIZE the workers received over SSH."""
    with input_rule(lab, "tcp dport 22 counter"):
        lab.deploy()
        counters = "".join(lab.run(host, "nft list table inet uploads") for host in WORKERS)
    return round(sum(map(int, re.findall(r"bytes (\d+)", counters))) / SIZE)


def count_saves(lab: Lab, since: float) -> int:
    """Return how often the workers have run `docker save` since this Unix time."""
    events = f"docker events --since {since} --until {time.time()} --filter event=save"
    return sum(len(lab.run(host, events).splitlines()) for host in WORKERS)


@pytest.fixture(scope="module")
def site(lab: Lab) -> Path:
    lab.inventory.with_name("services.yml").write_text("services:\n")
    set_services(lab, {"site": {"build": "site", "port": 8093, "replicas": "all", "init": True}})
    return create_context(lab, "site") / "www"


def test_new_image_and_large_source_are_each_uploaded_once(lab: Lab, site: Path) -> None:
    (source := lab.inventory.with_name("program")).mkdir()
    for directory in (site, source):
        (directory / "data").write_bytes(os.urandom(SIZE))
    set_services(lab, {"program": {"source": "program", "command": ["sleep", "9999"]}})
    started_at = time.time()
    assert (count_uploads(lab), count_saves(lab, started_at)) == (2, 0)
    eventually(lambda: not any(lab.run(host, "pgrep -f 'pyz shar[e]'", check=False) for host in WORKERS))
    assert (index_pages(lab, "site"), lab.inv("plan").returncode) == ({"one"}, 0)


def test_unchanged_files_are_no_new_version_on_a_machine_without_the_image(lab: Lab, site: Path) -> None:
    subprocess.run(["docker", "image", "rm", "--force", image_id(lab, "site")], check=True)
    os.utime(site / "index.html", (1e9, 1e9))  # as in another clone, the layer gets other timestamps
    for plan in (lab.inv("plan"), lab.inv("plan", env=NO_DOCKER)):
        assert plan.returncode == 0, plan.stdout + plan.stderr


def test_without_peers_a_worker_build_fails_and_a_local_one_is_uploaded_to_each(lab: Lab, site: Path) -> None:
    (site / "index.html").write_text("two\n")
    with input_rule(lab, f"tcp dport {PEER_PORT} reject with tcp reset"):
        failed = lab.inv("deploy", "--yes", env=NO_DOCKER)
        assert (failed.returncode, "cannot fetch" in failed.stderr, index_pages(lab, "site")) == (1, True, {"one"})
        lab.inv_ok("deploy", "--yes")
    eventually(lambda: index_pages(lab, "site") == {"two"})


def test_worker_build_gets_a_digest_and_a_rollback_fetches_what_a_worker_lacks(lab: Lab, site: Path) -> None:
    def published() -> Any:
        return json.loads(lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}"))["services"]["site"]

    previous = published()["image"]
    (site / "index.html").write_text("three\n")
    started_at = time.time()
    lab.inv_ok("deploy", "--yes", env=NO_DOCKER)
    assert count_saves(lab, started_at) == 1
    assert (list(published()["build_digests"]), lab.inv("plan").returncode) == ([published()["image"]], 0)
    lab.run("w2", "systemctl stop nexus-delivery", check=False)  # it would fetch the image first
    try:
        lab.eventually("w2", f"docker image rm {previous}")
        lab.inv_ok("service.rollback", "site", "--yes", env=NO_DOCKER)
    finally:
        lab.run("w2", "systemctl start nexus-delivery", check=False)
    eventually(lambda: index_pages(lab, "site") == {"two"})


def test_new_worker_fetches_both_versions_and_the_source_while_a_manager_is_down(lab: Lab) -> None:
    def manager_pids() -> list[str]:
        return [lab.run(host, "systemctl show -p MainPID consul nexus-orchestrator") for host in ("m1", "m2")]

    lab.run("m3", "systemctl stop ssh.socket; systemctl stop ssh nexus-orchestrator consul", check=False)
    try:
        eventually(lambda: re.search(r"(?m)^m3 .* (failed|left) ", lab.consul("m1", "members")) is not None, 60)
        eventually(lambda: "leader" in lab.consul("m1", "operator raft list-peers", check=False), 60)
        before = manager_pids()
        output = lab.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, "spare"), env=NO_DOCKER)
    finally:
        lab.run("m3", "systemctl start ssh consul nexus-orchestrator")
    try:
        assert (len(re.findall(r"w3 +done: received", output)), manager_pids()) == (3, before), output
        lab.deploy()  # m3 does not know w3 yet
    finally:
        lab.inv_ok("host.remove", "w3", "--yes")
