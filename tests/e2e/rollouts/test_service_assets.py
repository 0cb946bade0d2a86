"""Static assets during a rollout on the lab: every instance serves the assets of both versions."""

from __future__ import annotations

import http.client
import json
import subprocess
import threading
from pathlib import Path

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from fabfile.lab.compose import container_name
from tests.e2e.containers.test_containers import is_serving
from tests.e2e.containers.test_service_images import _DOCKERFILE, index_pages
from tests.e2e.containers.test_service_images import services_yml as services_yml
from tests.e2e.support.lab import Lab, eventually, service_hosts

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


def test_no_asset_is_missing_during_rollout(services_lab: Lab, services_yml: Path) -> None:
    """Old instances serve new assets and vice versa. A file that both versions have comes from the instance's own."""
    directory = services_yml.parent / "pages"
    assets = directory / "www/assets"
    assets.mkdir(parents=True)
    subprocess.run(
        ["docker", "cp", "--follow-link", f"{container_name('w1')}:/bin/busybox", str(directory / "busybox")], check=True
    )
    (directory / "Dockerfile").write_text(_DOCKERFILE)
    (directory / "www/health").write_text("ok\n")
    definition = {
        "build": "pages",
        "port": 8093,
        "check": "/health",
        "replicas": 2,
        "domain": PAGES.domain,
        "assets": "/www/assets",
    }
    services_yml.write_text(services_yml.read_text() + f"  pages: {json.dumps(definition)}\n")

    def deploy(version: str) -> None:
        for old in assets.iterdir():
            old.unlink()
        for file in (directory / "www/index.html", assets / f"app-{version}.9f3c.js", assets / "manifest"):
            file.write_text(f"{version}\n")
        services_lab.deploy()
        eventually(lambda: index_pages(services_lab, "pages") == {version})

    deploy("one")
    eventually(lambda: is_serving(LoadTarget(PAGES.address, PAGES.domain, "/assets/app-one.9f3c.js")))
    with Browsers("one") as browsers:
        eventually(lambda: "one" in browsers.pages, describe=lambda: browsers.missing)
        deploy("two")
        eventually(lambda: "two" in browsers.pages, describe=lambda: browsers.missing)
        eventually(lambda: get("/assets/manifest")[1] == b"two\n")
    assert browsers.missing == []
    assert {*browsers.pages} == {"one", "two"}

    for host in service_hosts(services_lab, "pages"):  # let the retention time pass
        age = "find /var/lib/nexus-worker/assets/pages -name image -exec touch -r {} -d '-2 hours' {} ';'"
        services_lab.run(host, f"{age}; systemctl restart nexus-worker")
    eventually(lambda: all(get("/assets/app-one.9f3c.js")[0] == 404 for _ in range(10)))
    assert get("/assets/app-two.9f3c.js")[0] == 200
