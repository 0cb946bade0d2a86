"""Commands that delete something check the cluster, and have the data risks of a deploy. The tests run in order."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.e2e.support.built_images import create_context
from tests.e2e.support.lab import Lab
from tests.e2e.support.repositories import ENTRY_POINTS, Repository

VOLUMES = "/var/lib/nexus-volumes"
PROJECT = {"app": "notes", "cluster": ENTRY_POINTS}
SERVICES = {
    "web": {"build": "pages", "port": 8093, "replicas": 1, "secrets": ["TOKEN"], "labels": {"host": "w2"}},
    "db": {"command": ["sleep", "infinity"], "volumes": ["data:/srv/data"], "labels": {"host": "w2"}},
}


@pytest.fixture(scope="module")
def notes(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Repository]:
    """An application on w2, whose container has a SQLite database outside every volume."""
    repository = Repository.create(tmp_path_factory.mktemp("deletions") / "notes")
    shutil.move(create_context(lab, "pages"), repository.directory / "pages")
    document = {**PROJECT, "services": SERVICES, "environments": {"pr-*": {"web": None}}}
    repository.commit({"services.yml": document, "one": "first-value", "two": "second-value"})
    repository.inv_ok("secrets.set", "TOKEN", "--file", "one")
    repository.inv_ok("deploy", "--yes")
    write = "docker exec -i $(docker ps -qf name=notes_web) /bin/busybox dd of=/users"
    lab.run("w2", rf"printf 'SQLite format 3\000' | {write}")
    yield repository
    repository.delete_application("notes")


@pytest.mark.parametrize(
    "command",
    [
        "app.remove notes",
        "app.remove notes --volumes",
        "service.restart notes_web",
        "service.stop notes_web",
        "service.scale notes_web 0",
        "host.drain w2",
        "host.reboot w2 --allow-downtime",
        "host.remove w2 --allow-downtime --leave-volumes",
        "host.replace w2 127.0.7.7 --allow-downtime --leave-volumes",
        "destroy --cluster lab",
    ],
)
def test_database_in_a_container_is_a_risk(notes: Repository, lab: Lab, command: str) -> None:
    result = lab.inv(*command.split(), "--yes")
    print(result.stdout, result.stderr)
    assert (result.returncode, "no-volume:notes_web" in result.stderr, "/users" in result.stderr) == (1, True, True)


def test_scaling_up_is_no_risk(notes: Repository, lab: Lab) -> None:
    lab.inv_ok("service.scale", "notes_web", "2", "--yes")
    notes.commit({"services.yml": (notes.directory / "services.yml").read_text().replace('"replicas": 1', '"replicas": 2')})


def test_checkout_that_lacks_a_host_deletes_nothing(notes: Repository, lab: Lab, tmp_path: Path) -> None:
    document = yaml.safe_load(lab.inventory.read_text())
    del document["hosts"]["w2"]
    (tmp_path / "hosts.yml").write_text(yaml.safe_dump(document))
    shutil.copy(lab.inventory.with_name("known_hosts"), tmp_path)
    for command in ("volume.remove notes_data", "app.remove notes --volumes", "destroy --cluster lab --volumes"):
        assert "does not list: w2" in Lab(tmp_path / "hosts.yml").inv(*command.split(), "--yes").stderr
    assert "unscanned:notes_web" in Lab(tmp_path / "hosts.yml").inv("service.restart", "notes_web", "--yes").stderr


def test_another_checkout_restores_a_secret_but_cannot_remove_it(notes: Repository, tmp_path: Path) -> None:
    assert "application notes" in notes.refusal("secrets.set", "TOKEN", "--file", "two")
    print(notes.inv_ok("secrets.set", "TOKEN", "--file", "two", "--yes"))
    other = notes.clone(tmp_path / "other")
    other.commit({"services.yml": {**PROJECT, "services": {}}})
    assert "notes_web" in other.refusal("secrets.unset", "TOKEN")
    other.inv_ok("secrets.set", "TOKEN", "--previous", "--yes")
    assert "nothing changed" in notes.inv_ok("deploy")


def test_preview_job_deletes_only_its_preview_with_old_copies(notes: Repository, lab: Lab) -> None:
    notes.inv_ok("deploy", "--env", "pr-1", "--yes")
    copies = {"w2": "notes-pr-1_data.replaced-20260101T000000Z", "w1": "notes-pr-1_data.moved-20260101T000000Z"}
    for host, copy in copies.items():
        lab.run(host, f"mkdir -p {VOLUMES}/{copy}")
    job = {"NEXUS_ENV": "pr-1"}
    assert "NEXUS_ENV" in lab.inv("app.remove", "notes", "--volumes", "--yes", env=job).stderr
    print(output := lab.inv_ok("app.remove", "notes-pr-1", "--volumes", "--yes", env=job))
    for host, copy in copies.items():
        assert (f"{copy} on {host}" in output, "notes-pr-1" in lab.run(host, f"ls {VOLUMES}")) == (True, False)


def test_secrets_stay_until_the_volumes_are_deleted(notes: Repository, lab: Lab) -> None:
    on_host = "grep -rqsF first-value /etc/nexus"
    lab.run("w2", on_host)
    print(notes.inv_ok("app.remove", "notes", "--yes", "--accept-risk", "remove:notes_db,no-volume:notes_web"))
    assert "already has this value" in notes.inv_ok("secrets.set", "TOKEN", "--file", "one")
    notes.inv_ok("app.remove", "notes", "--volumes", "--yes")
    assert "no previous value" in notes.refusal("secrets.set", "TOKEN", "--previous")
    assert "TOKEN" in notes.refusal("plan")
    lab.eventually("w2", f"! {on_host}")
