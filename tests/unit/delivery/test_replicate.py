"""Tests for copying published versions between hosts, which are local directories here."""

from __future__ import annotations

import gzip
import hashlib
import json
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterable
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Any, cast

import pytest

from fabfile.artifacts.source_scan import scan_source
from fabfile.artifacts.source_store import SourceStore
from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import Host
from fabfile.config.model.service import Published
from fabfile.delivery.downloads import download_source, remote_image
from fabfile.delivery.model import SourceUpload, parse_local_image
from fabfile.delivery.replicate import plan_replication
from fabfile.delivery.replication_plan import (
    Reason,
    ReplicationPlan,
    decide_copies,
    list_needs,
    possible_origins,
    unavailable_warnings,
)
from fabfile.deploy.plan.model import Supply
from fabfile.deploy.progress_views import ConsoleProgress
from fabfile.deploy.supply import supply_hosts
from fabfile.ssh.execute import CommandResult
from fabfile.ssh.fleet import Fleet
from fabfile.ssh.remote import Remote
from nexus_agents.protocol.source_manifest import FILE, Entry, encode_manifest
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.messages import make_spec
from tests.support.samples.cluster import CLUSTER, SECRETS, bare_facts
from tests.support.source_host import SourceHost

WORKERS = tuple(Host(name, name, ("worker",)) for name in ("w1", "w2", "w3"))
LAYER = b"the content of a layer"
CONFIG = {
    "architecture": "amd64",
    "os": "linux",
    "created": "2026-01-01T00:00:00Z",
    "config": {"Cmd": ["run"], "User": "app", "Entrypoint": None, "ArgsEscaped": True},
    "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(LAYER).hexdigest()}"]},
}
SAVED = json.dumps(CONFIG)
INSPECTED: dict[str, Any] = {
    "Id": "sha256:1",
    "Architecture": "amd64",
    "Config": CONFIG["config"],
    "RootFS": {"Layers": [f"sha256:{hashlib.sha256(LAYER).hexdigest()}"]},
}
IMAGE = parse_local_image("web", INSPECTED, "shop").name


class LocalHost(SourceHost):
    """A host that also runs the commands of a download. Its Docker prints the files `inspect` and `save`."""

    is_disconnected = False

    def __init__(self, root: Path, host: Host = WORKERS[0]) -> None:
        super().__init__(root)
        self.host, self.versions = cast(Any, host), root / "var/lib/nexus-releases"
        (root / "docker").write_text('#!/bin/sh\n[ "$1" = save ] || shift\nexec cat "${0%/*}/$1"')
        (root / "docker").chmod(0o755)

    def run(self, argv: list[str], stdin: Iterable[bytes] = (), *_: Any, **options: Any) -> CommandResult:
        if argv[0] == "python3" and IMAGE not in argv:
            return super().run(argv, stdin, **options)
        argv, env = [f"{self.root}{a}" if a.startswith("/var/") else a for a in argv], {"PATH": f"{self.root}:/usr/bin:/bin"}
        result = subprocess.run(argv, input=b"".join(stdin), env=env, capture_output=True, check=False)
        options.get("on_chunk", len)(result.stdout)
        return CommandResult(result.returncode, result.stdout, result.stderr.decode())


class LocalFleet(dict[str, LocalHost]):
    cluster = replace(CLUSTER, hosts=WORKERS)


def published(*specs: ServiceSpec) -> Published:
    """Return a cluster in which the last spec of each name is the desired one."""
    return Published(services={spec.name: spec for spec in specs}, versions=ServiceVersions(active=specs))


def _replace_with_link(path: Path) -> None:
    path.unlink()
    path.symlink_to("/etc/passwd")


@pytest.mark.parametrize(
    "forge",
    [
        lambda version: (version / "-main").write_text("evil"),
        lambda version: (version / "-main").write_text(""),
        lambda version: _replace_with_link(version / "-main"),
        lambda version: version.with_name(f".{version.name}.manifest").write_bytes(b""),
        shutil.rmtree,
    ],
)
def test_forged_source_is_replaced_by_another_origin_and_blocks_no_other_application(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], forge: Callable[[Path], object]
) -> None:
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "empty"))
    fleet = LocalFleet({host.name: LocalHost(tmp_path / host.name, host) for host in WORKERS})
    store, specs, stored = SourceStore(tmp_path / "builder"), [], dict[str, set[str]]()
    for app, holders in {"blog": ["w1"], "shop": ["w1", "w2"]}.items():
        (tmp_path / app).mkdir()
        for name, text in {"-main": app, "empty": "", "z ü": "shared"}.items():
            (tmp_path / app / name).write_text(text)
        source = SourceUpload(f"{app}_web", scan_source(tmp_path / app, store).sha256, app=app)
        specs.append(replace(make_spec(source_sha256=source.sha256), name=source.service, app=app))
        for holder in holders:
            fleet[holder].upload(store, source)
            stored.setdefault(holder, set()).add(source.path)
        forge(fleet["w1"].versions / source.path)
    facts = {name: bare_facts(source_archives=frozenset(stored.get(name, ()))) for name in fleet}
    plan = plan_replication(cast(Fleet, fleet), specs, WORKERS[2:], facts, published(*specs))
    supply_hosts(cast(Fleet, fleet), [], Supply(replication=plan), SECRETS, ConsoleProgress())
    assert capsys.readouterr().err.endswith("again: blog\n")
    assert [path.read_text() for path in fleet["w3"].versions.glob("*/*/-main")] == ["shop"]
    assert (fleet["w3"].versions / "shop_web/.app").read_text() == "shop\n"


def test_manifest_cannot_name_a_local_path(tmp_path: Path) -> None:
    """A manager and a worker could agree on any manifest."""
    manifest = encode_manifest([Entry("key", FILE, 1, "../../id_ed25519")])
    source, host = SourceUpload("web", hashlib.sha256(manifest).hexdigest()), LocalHost(tmp_path)
    (host.versions / "web").mkdir(parents=True)
    (host.versions / f"web/.{source.sha256}.manifest").write_bytes(manifest)
    with pytest.raises(NexusError, match="invalid file checksum"):
        download_source(cast(Remote, host), SourceStore(tmp_path), source)


def download(tmp_path: Path, config: str = SAVED, layer: bytes = LAYER, headers: Any = None, **inspected: Any) -> bytes:
    """Download an image with these parts, and return the configuration that other hosts would load."""
    host = LocalHost(tmp_path / "host")
    (host.root / "inspect").write_text(json.dumps([INSPECTED | inspected]))
    manifest = json.dumps([{"Config": "c", "Layers": ["a"], "RepoTags": ["postgres:17"]}])
    with tarfile.open(host.root / "save", "w", pax_headers=headers) as tar:
        for name, content in {"a": layer, "c": config.encode(), "manifest.json": manifest.encode()}.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            tar.addfile(info, BytesIO(content))
    _, export = remote_image(cast(Remote, host), IMAGE, IMAGE)
    with tarfile.open(fileobj=BytesIO(b"".join(export(0, tmp_path).stream(())))) as tar:
        files = {member.name: cast(Any, tar.extractfile(member)).read() for member in tar}
    [item] = json.loads(files["manifest.json"])
    assert item["RepoTags"] == [IMAGE]
    return bytes(files[item["Config"]])


@pytest.mark.parametrize("layer", [LAYER, gzip.compress(LAYER, mtime=0)], ids=["plain", "compressed"])
def test_genuine_image_keeps_its_id(tmp_path: Path, layer: bytes) -> None:
    assert download(tmp_path, layer=layer) == SAVED.encode()


@pytest.mark.parametrize(
    "forged",
    [
        {"layer": b"evil"},
        {"layer": gzip.compress(LAYER) + gzip.compress(b"evil")},
        {"Config": {"Cmd": ["evil"]}},
        {"Architecture": "arm64"},
        {"RootFS": {"Layers": ["sha256:../evil"]}},
    ],
)
def test_forged_image_is_rejected(tmp_path: Path, forged: dict[str, Any]) -> None:
    with pytest.raises(NexusError, match=r"does not match|invalid layer"):
        download(tmp_path, **forged)


def test_archive_cannot_exhaust_the_memory(tmp_path: Path) -> None:
    with pytest.raises(NexusError, match="too large"):
        download(tmp_path, headers={"comment": "x" * (33 << 20)})


@pytest.mark.parametrize(
    ("genuine", "forged"),
    [
        ('["run"]', '["evil"]'),
        ('"Entrypoint": null', '"entrypoint": ["evil"]'),
        ('"Entrypoint": null', '"user": ""'),
        ('"os"', '"config": {"Env": ["evil"]}, "os"'),
        ('"os"', '"Config": {"Env": ["evil"]}, "os"'),
    ],
)
def test_only_the_verified_configuration_is_passed_on(tmp_path: Path, genuine: str, forged: str) -> None:
    expected = {key: CONFIG[key] for key in ("architecture", "os", "rootfs")} | {"config": {"Cmd": ["run"], "User": "app"}}
    assert json.loads(download(tmp_path, SAVED.replace(genuine, forged))) == expected


def built(version: str, *architectures: str, **fields: Any) -> ServiceSpec:
    image = f"nexus.invalid/web:{version}"
    variants = {image: {arch: f"{image}-{arch}" for arch in architectures}}
    return replace(make_spec(image=image, variants=variants, architectures=architectures), **fields)


def plan_for(host: Host, *specs: ServiceSpec, origin: str = "w2", **facts: Any) -> ReplicationPlan:
    """Plan for a host that has nothing."""
    cluster = published(*specs)
    needs = list_needs(specs, [host], {host.name: bare_facts(**facts)}, cluster, cluster.services)
    return decide_copies(needs, {need.artifact: [origin] for need in needs if origin}, ())


def test_new_worker_without_docker_gets_every_version_with_the_current_one_last() -> None:
    old, new = built("1", "amd64"), built("2", "amd64", release_image="nexus.invalid/migrate:2")
    plan = plan_for(WORKERS[0], new, old, built("3", "amd64", unverified=True), new, docker="none")
    assert [copy.artifact.build for copy in plan.copies] == [f"{old.image}-amd64", f"{new.image}-amd64", new.release_image]


def test_labels_and_roles_select_what_a_host_gets() -> None:
    spec = make_spec(source_sha256="a", static_sha256="b", labels={"disk": "ssd"})
    assert not plan_for(WORKERS[0], replace(spec, labels={}, source_sha256="c"), spec).has_work
    for host, kind in ((replace(WORKERS[0], labels=spec.labels), "source"), (Host("lb", "lb", ("loadbalancer",)), "static")):
        assert [copy.artifact.kind for copy in plan_for(host, spec).copies] == [kind]


def test_applications_without_a_build_or_an_origin_are_named() -> None:
    specs = built("1", "amd64", app="shop"), built("2", "amd64", app="shop"), make_spec("cache", image="redis")
    for plan, reasons in (
        (plan_for(WORKERS[0], *specs, machine="aarch64"), [(Reason.ARCHITECTURE, True)]),
        (plan_for(WORKERS[0], *specs, origin=""), [(Reason.NO_ORIGIN, False), (Reason.NO_ORIGIN, True)]),
    ):
        assert (plan.has_work, [(entry.reason, entry.is_current) for entry in plan.unavailable]) == (False, reasons)
        assert list(unavailable_warnings(plan.unavailable))[-1].endswith(": shop")


@pytest.mark.parametrize(("version", "origins"), [("1", ["w1", "w2"]), ("inputs-1", ["w1"])])
def test_only_its_own_workers_provide_an_image_that_cannot_be_verified(version: str, origins: list[str]) -> None:
    spec, facts = built(version, "amd64"), {"w1": bare_facts(), "w2": bare_facts(), "w3": bare_facts(machine="aarch64")}
    [need] = list_needs([spec], WORKERS[:1], facts, published(spec), {spec.name: spec})
    assert possible_origins(need.artifact, facts, [need]) == origins
