"""The shipped services that `inv demo` deploys: a program from source, and its database with a volume and a secret."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import ROOT, Lab, eventually, service_hosts

VISITS = LoadTarget("127.0.7.6", "visits.lab.test")


@pytest.fixture(scope="module")
def shipped_lab(services_lab: Lab) -> Iterator[Lab]:
    """All of the shipped services, deployed."""
    lab, directory = services_lab, services_lab.inventory.parent
    before = (directory / "services.yml").read_text()
    for source in ("examples/hello", "examples/visits"):
        shutil.copytree(ROOT / source, directory / source, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "services.yml", directory / "services.yml")
    (directory / "password").write_text("of-the-lab")
    lab.inv_ok("secrets.set", "REDIS_PASSWORD", "--file", str(directory / "password"))
    try:
        lab.inv_ok("service.deploy", "--yes")
        yield lab
    finally:
        (directory / "services.yml").write_text(before)
        lab.deploy_accepting_risks()
        lab.inv_ok("secrets.unset", "REDIS_PASSWORD")
        eventually(lambda: lab.inv("volume.remove", "visits", "--yes").returncode == 0)
        shutil.rmtree(directory / "examples")


def visit() -> tuple[int, str]:
    """Request the page, and return the visit count and the responding host. Raises ValueError if it was not counted."""
    text = fetch(VISITS, make_tls_context(VISITS))[1].decode()
    return int(text.split()[1].rstrip(",")), text.split()[-1]


def test_visit_count_is_shared_and_survives_redis_crash(shipped_lab: Lab) -> None:
    seen = set[str]()
    eventually(lambda: seen.add(visit()[1]) or len(seen) == 2, describe=lambda: seen)  # type: ignore[func-returns-value]
    assert seen == set(service_hosts(shipped_lab, "visits"))
    count, [redis_host] = visit()[0], service_hosts(shipped_lab, "redis")
    assert "of-the-lab" not in shipped_lab.run(redis_host, "ps -eo args")
    shipped_lab.run(redis_host, "systemctl kill -s KILL nexus-svc-redis")
    eventually(lambda: visit()[0] > count)
    eventually(lambda: service_hosts(shipped_lab, "redis") == [redis_host])


def test_redis_requires_password(shipped_lab: Lab) -> None:
    redis = instance(shipped_lab, "redis")
    assert "NOAUTH" in shipped_lab.run(redis.host, f"redis-cli -h {redis.address} get visits 2>&1", check=False)
