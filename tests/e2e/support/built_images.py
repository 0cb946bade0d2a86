"""A BusyBox web server that the lab tests build as an image, and what its instances run."""

from __future__ import annotations

import subprocess
from pathlib import Path

from fabfile.lab.compose import container_name
from tests.e2e.support.instances import instances
from tests.e2e.support.lab import Lab

DOCKERFILE = """\
FROM scratch AS tools
COPY busybox /tools/busybox
FROM scratch
COPY busybox /bin/busybox
COPY www /www
CMD ["/bin/busybox", "httpd", "-f", "-p", "8093", "-h", "/www"]
"""


def create_context(lab: Lab, name: str) -> Path:
    """Create a build context next to services.yml. Its image serves `www`, whose index page is `one`, on port 8093."""
    directory = lab.inventory.with_name(name)
    (directory / "www").mkdir(parents=True)
    subprocess.run(["docker", "cp", "--follow-link", f"{container_name('w1')}:/bin/busybox", directory], check=True)
    (directory / "www/index.html").write_text("one\n")
    (directory / "Dockerfile").write_text(DOCKERFILE)
    return directory


def index_pages(lab: Lab, service: str) -> set[str]:
    """Return the index pages of the service's instances."""
    return {
        lab.run(target.host, f"docker exec {target.container} /bin/busybox cat /www/index.html").strip()
        for target in instances(lab, service)
    }


def image_id(lab: Lab, service: str) -> str:
    """Return the ID of the image that all instances of the service run."""
    inspect = "docker container inspect -f '{{.Image}}' "
    [found] = {lab.run(target.host, inspect + target.container).strip() for target in instances(lab, service)}
    return found
