"""Test that `--pull` installs patches from a registry whose tags move, and that later deploys keep them."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.postgres_updates.test_rolling import taking_turns
from tests.e2e.support.instances import instances
from tests.e2e.support.lab import UNWRAPPED, Lab
from tests.e2e.support.moving_registry import MovingRegistry, moving_registry
from tests.e2e.support.postgres import DB, SECONDS, Postgres
from tests.e2e.support.postgres_image import TAGS

IDLE = {"command": ["sleep", "infinity"], "tmpfs": ["/var/lib/postgresql/data"]}


@pytest.fixture(scope="module")
def registry(postgres_cluster: Postgres) -> Iterator[MovingRegistry]:
    with moving_registry(postgres_cluster.lab, postgres_cluster.workers, TAGS[0]) as running:
        yield running
        postgres_cluster.configure()
        postgres_cluster.deploy("--accept-risk", ",".join(postgres_cluster.lab.data_risks()))  # it builds an image again


def patch_levels(lab: Lab, *services: str) -> list[str]:
    running = (instance for name in services for instance in instances(lab, name))
    return [lab.run(instance.host, f"docker exec {instance.container} cat /patch") for instance in running]


def test_members_update_under_writes_and_later_deploys_change_nothing(
    database: Postgres, registry: MovingRegistry, tmp_path: Path
) -> None:
    lab, image = database.lab, registry.push("postgres:17", {"/patch": "1"})
    store = IDLE | {"image": image, "volumes": [{"source": "store", "target": "/data", "backup": False}]}
    database.deploy(db=DB | {"image": image}, web=IDLE | {"image": image}, store=store)
    registry.push("postgres:17", {"/patch": "2"})
    assert lab.inv("plan").returncode == 0

    saved = str(tmp_path / "plan.json")
    plan = lab.inv("plan", "--pull", "--out", saved, env=UNWRAPPED)
    print(plan.stdout, plan.stderr)
    assert plan.returncode == 2
    assert f"the base image {image} is sha256:" in plan.stdout
    assert f"writable volume: store ({image})" in plan.stderr
    registry.push("postgres:17", {"/patch": "unreviewed"})
    assert "out of date" in lab.inv("deploy", saved, "--yes").stderr
    registry.push("postgres:17", {"/patch": "2"})
    with taking_turns(database):
        print(lab.inv_ok("deploy", saved, "--yes", timeout=3 * SECONDS))
    assert [database.in_member(node, "cat", "/patch") for node in database.workers] == ["2"] * 3
    assert patch_levels(lab, "db", "web", "store") == ["2", "2", "2", "2", "1"]

    assert lab.inv("plan").returncode == 0
    assert "-pull-" not in lab.inv("plan", "--pull").stdout or crossed_midnight(saved)
    registry.push("postgres:17", {"/patch": "3"})  # only --pull follows it
    colleague = Lab(tmp_path / "checkout/hosts.yml")
    colleague.inventory.parent.mkdir()
    for name in ("hosts.yml", "known_hosts", "services.yml"):
        shutil.copy(lab.inventory.with_name(name), colleague.inventory.parent)
    before = [lab.run(node, "docker ps --quiet") for node in database.workers]
    print(colleague.inv_ok("service.deploy", "--yes", env={"NEXUS_CACHE": str(tmp_path / "cache")}))
    assert [lab.run(node, "docker ps --quiet") for node in database.workers] == before

    rows = {row["text"].partition(":")[0]: row for row in json.loads(lab.inv("outdated", "--json").stdout)}
    assert (rows["db"]["text"], rows["db"]["hint"]) == ("db: its build is 0 days old", "inv deploy --pull")
    assert "skips" in rows["store"]["hint"]
    registry.push("postgres:17", {"/patch": "2"})


def crossed_midnight(plan: str) -> bool:
    return bool(json.loads(Path(plan).read_text())["pulled_at"] // 86_400 != time.time() // 86_400)


@pytest.mark.parametrize(("program", "output"), [("getconf", "glibc 2.99"), ("postgres", "postgres (PostgreSQL) 18.1")])
def test_incompatible_image_is_refused_before_the_server_stops(
    database: Postgres, registry: MovingRegistry, program: str, output: str
) -> None:
    lab, image = database.lab, registry.push("single:latest", {"/patch": "1"})
    services = lab.inventory.with_name("services.yml")
    if "single:" not in services.read_text():
        services.write_text(f"{services.read_text()}  single: {json.dumps({'postgres': 17, 'image': image})}\n")
        lab.inv_ok("service.deploy", "--yes", timeout=SECONDS)
    before = [lab.run(node, "docker ps --quiet") for node in database.workers]
    registry.push("single:latest", {f"/usr/local/bin/{program}": f"#!/bin/sh\necho '{output}'\n"})
    result = lab.inv("service.deploy", "--pull", "--yes", timeout=SECONDS, env=UNWRAPPED)
    assert (result.returncode, "but its data needs PostgreSQL 17 with glibc" in result.stderr) == (1, True), result.stderr
    assert [lab.run(node, "docker ps --quiet") for node in database.workers] == before
    assert lab.inv("plan").returncode == 0
