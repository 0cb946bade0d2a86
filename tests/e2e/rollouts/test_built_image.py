"""The rollout of a locally built image: its upload, and static assets, which both versions serve."""

from __future__ import annotations

import gzip
import hashlib
import http.client
import os
import subprocess
import threading
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from fabfile.deploy.delivery.model import parse_local_image
from fabfile.session.artifacts import docker
from fabfile.session.artifacts.image_export import export_image
from tests.e2e.support.built_images import create_context, image_id, index_pages
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.instances import instances
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.workloads import is_serving, set_services

PAGES = LoadTarget("127.0.7.6", "pages.lab.test")
SERVICE = {
    "build": "pages",
    "port": 8093,
    "check": "/index.html",
    "replicas": 2,
    "domain": PAGES.domain,
    "assets": "/www/assets",
    "release": ["/tools/busybox", "true"],
    "release_target": "tools",
}


class Browsers:
    """Clients that repeatedly fetch the page, its script, and the script of a page that was opened before the rollout."""

    def __init__(self, first: str) -> None:
        self.missing: list[str] = []
        self.pages: list[str] = []
        self._first, self._stopped = first, threading.Event()
        self._threads = [threading.Thread(target=self._browse, daemon=True) for _ in range(4)]

    def __enter__(self) -> Browsers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(30)

    def _browse(self) -> None:
        while not self._stopped.wait(0.1):
            try:
                page = get("/")[1].decode().strip()
                self.pages.append(page)
                for version in (page, self._first, page):
                    status, body = get(f"/assets/app-{version}.9f3c.js")
                    if (status, body.decode().strip()) != (200, version):
                        self.missing.append(f"script {version} requested from page {page}: {status}")
            except (OSError, http.client.HTTPException) as error:
                self.missing.append(repr(error))


def get(path: str) -> tuple[int, bytes]:
    target = LoadTarget(PAGES.address, PAGES.domain, path)
    return fetch(target, make_tls_context(target))


def write_version(lab: Lab, version: str) -> None:
    """Replace the index page and all assets in the build context."""
    assets = lab.inventory.parent / "pages/www/assets"
    assets.mkdir(exist_ok=True)
    for old in assets.iterdir():
        old.unlink()
    for file in (assets.with_name("index.html"), assets / f"app-{version}.9f3c.js", assets / "manifest"):
        file.write_text(f"{version}\n")


@pytest.fixture(scope="module")
def pages_lab(services_lab: Lab) -> Lab:
    """The lab with version `one` of the service `pages`.

    The release command exists only in another build stage. On some workers, Docker is installed but stopped.
    """
    lab = services_lab
    create_context(lab, "pages")
    write_version(lab, "one")
    set_services(lab, {"pages": SERVICE})
    for idle in set(WORKERS) - set(service_hosts(lab, "boxed")):
        lab.run(idle, "systemctl stop docker.socket docker")
    lab.deploy()
    eventually(lambda: index_pages(lab, "pages") == {"one"})
    eventually(lambda: is_serving(LoadTarget(PAGES.address, PAGES.domain, "/assets/app-one.9f3c.js")))
    assert lab.inv("plan").returncode == 0
    return lab


def test_no_asset_is_missing_during_rollout(pages_lab: Lab) -> None:
    """Old instances serve new assets and vice versa. A file that both versions have comes from the instance's own."""
    write_version(pages_lab, "two")
    plan = pages_lab.inv("plan")
    assert (plan.returncode, "local image pages is nexus.invalid/pages:" in plan.stdout) == (2, True)
    with Browsers("one") as browsers:
        eventually(lambda: "one" in browsers.pages, describe=lambda: browsers.missing)
        assert ", reusing " in pages_lab.deploy()  # the upload skips existing layers
        eventually(lambda: index_pages(pages_lab, "pages") == {"two"})
        eventually(lambda: "two" in browsers.pages, describe=lambda: browsers.missing)
        eventually(lambda: get("/assets/manifest")[1] == b"two\n")
    assert browsers.missing == []
    assert {*browsers.pages} == {"one", "two"}


def test_only_the_changed_layer_leaves_the_local_docker(pages_lab: Lab, tmp_path: Path) -> None:
    image = parse_local_image("pages", docker.inspect_image("pages"))
    archive = export_image(image, len(image.layers) - 1, tmp_path)
    [(layer, blob)] = archive.blobs
    assert layer.content == f"sha256:{hashlib.sha256(gzip.decompress(blob.read_bytes())).hexdigest()}"
    assert not (tmp_path / "saved.tar").exists()


@pytest.mark.parametrize(
    ("fault", "undo", "message"),
    [
        (
            "mount -t tmpfs -o size=1m full /var/lib/docker/tmp",
            "umount /var/lib/docker/tmp",
            "not enough disk space for the image pages",
        ),
        (
            "nft 'add table inet cut; add chain inet cut cut { type filter hook input priority 0; }; "
            "add rule inet cut cut tcp dport 22 ct original bytes > 2000000 reject with tcp reset'",
            "nft delete table inet cut",
            "the upload of the image pages failed",
        ),
    ],
    ids=["full", "interrupted"],
)
def test_failed_upload_leaves_the_old_version_serving(pages_lab: Lab, fault: str, undo: str, message: str) -> None:
    lab, filler = pages_lab, pages_lab.inventory.parent / "pages/www/filler"
    before = index_pages(lab, "pages")
    write_version(lab, "large")
    filler.write_bytes(os.urandom(8 << 20))
    lab.run(WORKERS[0], fault)
    try:
        result = lab.inv("deploy", "--yes")
    finally:
        lab.run(WORKERS[0], undo)
        filler.unlink()
    assert (result.returncode, message in result.stderr) == (1, True), result.stderr
    assert index_pages(lab, "pages") == before == {get("/")[1].decode().strip()}


def test_worker_gets_only_a_verified_image_from_its_peers(pages_lab: Lab) -> None:
    """This machine no longer has the earlier version, and the first origin offers other content under its name."""
    lab, (forger, honest, target) = pages_lab, WORKERS
    write_version(lab, "genuine")
    lab.deploy()
    running = instances(lab, "pages")[0]
    name, genuine = lab.run(
        running.host, f"docker inspect -f '{{{{.Config.Image}}}} {{{{.Image}}}}' {running.container}"
    ).split()
    subprocess.run(["docker", "image", "rm", "--force", genuine], check=True)
    write_version(lab, "forged")
    lab.deploy()
    lab.run(target, "systemctl stop nexus-delivery", check=False)  # it would fetch the image first
    lab.eventually(target, f"docker image rm {name}")
    lab.run(forger, f"docker tag {genuine} saved && docker tag {image_id(lab, 'pages')} {name}")
    set_services(lab, {"pages": SERVICE | {"replicas": 3}})
    assert "does not match the deployed digest" in lab.inv_ok("service.deploy", "--yes")
    lab.run(target, "systemctl start nexus-delivery", check=False)
    assert {lab.run(host, f"docker inspect -f '{{{{.Id}}}}' {name}").strip() for host in (honest, target)} == {genuine}

    lab.run(forger, f"docker image rm {name} saved")  # the rollback copies it again
    lab.inv_ok("service.rollback", "pages", "--yes")
    eventually(lambda: index_pages(lab, "pages") == {"genuine"})
