"""Rollouts of a locally built image: uploads, retention, and static assets, which both versions serve."""

from __future__ import annotations

import http.client
import threading

import pytest

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from fabfile.lab.demo_services import DEMO_IMAGE
from tests.e2e.support.built_images import create_context, image_id, index_pages
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.workloads import is_serving, set_services

PAGES = LoadTarget("127.0.7.6", "pages.lab.test")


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
def images(services_lab: Lab) -> dict[str, str]:
    """Deploy version `one`, and return the image ID of each version so far.

    The release command exists only in another build stage. On some workers, Docker is installed but stopped.
    """
    lab = services_lab
    create_context(lab, "pages")
    write_version(lab, "one")
    pages = {
        "build": "pages",
        "port": 8093,
        "check": "/index.html",
        "replicas": 2,
        "domain": PAGES.domain,
        "assets": "/www/assets",
        "release": ["/tools/busybox", "true"],
        "release_target": "tools",
    }
    set_services(lab, {"pages": pages})
    for idle in set(WORKERS) - set(service_hosts(lab, "boxed")):
        lab.run(idle, "systemctl stop docker.socket docker")
    lab.deploy()
    eventually(lambda: index_pages(lab, "pages") == {"one"})
    eventually(lambda: is_serving(LoadTarget(PAGES.address, PAGES.domain, "/assets/app-one.9f3c.js")))
    assert lab.inv("plan").returncode == 0
    return {"one": image_id(lab, "pages")}


def roll_out(lab: Lab, images: dict[str, str], version: str) -> None:
    """Deploy a new version, whose upload must skip the existing layers, and add it to `images`."""
    write_version(lab, version)
    plan = lab.inv("plan")
    assert (plan.returncode, "local image pages is nexus.invalid/pages:" in plan.stdout) == (2, True)
    assert ", reusing " in lab.deploy()
    eventually(lambda: index_pages(lab, "pages") == {version})
    images[version] = image_id(lab, "pages")


def test_no_asset_is_missing_during_rollout(services_lab: Lab, images: dict[str, str]) -> None:
    """Old instances serve new assets and vice versa. A file that both versions have comes from the instance's own."""
    with Browsers("one") as browsers:
        eventually(lambda: "one" in browsers.pages, describe=lambda: browsers.missing)
        roll_out(services_lab, images, "two")
        eventually(lambda: "two" in browsers.pages, describe=lambda: browsers.missing)
        eventually(lambda: get("/assets/manifest")[1] == b"two\n")
    assert browsers.missing == []
    assert {*browsers.pages} == {"one", "two"}

    for host in service_hosts(services_lab, "pages"):  # let the retention time pass
        age = "find /var/lib/nexus-worker/assets/pages -name image -exec touch -r {} -d '-2 hours' {} ';'"
        services_lab.run(host, f"{age}; systemctl restart nexus-worker")
    eventually(lambda: all(get("/assets/app-one.9f3c.js")[0] == 404 for _ in range(10)))
    assert get("/assets/app-two.9f3c.js")[0] == 200


def test_hosts_retain_only_the_last_two_images(services_lab: Lab, images: dict[str, str]) -> None:
    while len(images) < 3:
        roll_out(services_lab, images, f"version{len(images) + 1}")
    for host in WORKERS:
        assert len(services_lab.run(host, "docker image ls -q nexus.invalid/pages").split()) == 2
        stored = services_lab.run(host, "docker image ls --all --quiet --no-trunc").split()  # includes untagged images
        assert [version for version, image in images.items() if image in stored] == list(images)[1:], host
        assert services_lab.run(host, f"docker image inspect -f ok {DEMO_IMAGE}").strip() == "ok"
