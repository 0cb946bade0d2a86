"""The services of `inv demo`: the visit counter, its secret, and the responses that the demo prints."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from fabfile.cli.demo import collect_responses
from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import demo_services, paths
from fabfile.session.workspace.services_file import load_project
from fabfile.session.workspace.vault.service_secrets import load_service_secrets, require_secrets


def test_demo_collects_responses_from_all_instances() -> None:
    """It tolerates an initial failure, drops duplicates, and stops if no other instance responds."""
    responses = [
        (503, b"no"),
        (200, b"1 by w1\n"),
        (200, b"1 by w1\n"),
        (200, b"2 by w1\n"),
        (200, b"3 by m1\n"),
        (500, b""),
    ]
    assert collect_responses(iter(responses).__next__, 2, 0) == (200, ["1 by w1", "2 by w1", "3 by m1"])
    assert collect_responses(lambda: (200, b"hello"), 2, 0) == (200, ["hello"])
    assert collect_responses(lambda: (503, b"gone"), 1, 0) == (503, ["gone"])


def test_demo_secret_is_set_once_and_satisfies_the_services(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NEXUS_STATE", str(tmp_path))
    demo_services.ensure_demo_secret()
    cluster, _, services = load_project(
        str(RESOURCES_DIR / "hosts.yml"), {"NEXUS_STATE": str(tmp_path), "HOME": "/"}, RESOURCES_DIR
    )
    first = load_service_secrets(cluster).values
    assert len(first[demo_services.DEMO_SECRET_NAME].value) == 32
    require_secrets(cluster, services)
    demo_services.ensure_demo_secret()
    assert load_service_secrets(cluster).values == first


def test_demo_secret_is_not_set_for_another_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user may have put real servers into the shipped hosts.yml."""
    (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}}\n")
    monkeypatch.delenv("NEXUS_STATE", raising=False)
    monkeypatch.setattr(paths, "ensure_lab_inventory", lambda: tmp_path / "hosts.yml")
    demo_services.ensure_demo_secret()
    assert [path.name for path in tmp_path.iterdir()] == ["hosts.yml"]


def test_installed_copy_puts_the_example_next_to_services_yml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "lab_directory", lambda: tmp_path / "lab")
    services = yaml.safe_load(paths.ensure_lab_inventory().with_name("services.yml").read_text())["services"]
    programs = [Path(service["source"], service["command"][-1]) for service in services.values() if "source" in service]
    assert programs
    for program in programs:
        assert (tmp_path / "lab" / program).read_text() == (RESOURCES_DIR / program).read_text()
        assert not (tmp_path / "lab" / program).is_symlink()
