"""Restored files belong to the service that writes to the volume now."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nexus_agents.backups.file_owners import adopt_files
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount
from nexus_agents.worker.volumes.setup_unit import stable_uid
from tests.support.messages import make_spec

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
PRODUCTION, STAGING = stable_uid("nexus-svc-shop_db"), stable_uid("nexus-svc-shop-staging_db")
DATA = (VolumeMount(source="data", target="/data"),)
DB, OTHER = make_spec("shop-staging_db", volumes=DATA), make_spec("shop_db", volumes=DATA)
CONTAINER = make_spec("boxed", volumes=DATA, image="example/db")


@pytest.mark.parametrize(
    ("saved", "live", "writers", "expected"),
    [
        pytest.param(PRODUCTION, STAGING, [DB], STAGING, id="another environment"),
        pytest.param(PRODUCTION, None, [DB], STAGING, id="never started"),
        pytest.param(PRODUCTION, PRODUCTION, [DB], STAGING, id="after a restore with old agents"),
        pytest.param(PRODUCTION, STAGING, [make_spec("a", volumes=DATA), DB, CONTAINER], STAGING, id="several writers"),
        pytest.param(1001, STAGING, [DB], STAGING, id="production has a user"),
        pytest.param(1001, 1002, [make_spec("db", volumes=DATA, user="1002")], 1002, id="both have a user"),
        pytest.param(STAGING, STAGING, [DB], STAGING, id="own backup"),
        pytest.param(PRODUCTION, STAGING, [DB, OTHER], PRODUCTION, id="owner still writes"),
        pytest.param(1001, 1001, [DB], 1001, id="chosen by the operator"),
        pytest.param(1001, STAGING, [DB, CONTAINER], 1001, id="may be the container's"),
        pytest.param(PRODUCTION, 0, [CONTAINER], PRODUCTION, id="unknown user"),
    ],
)
def test_owner(tmp_path: Path, saved: int, live: int | None, writers: list[ServiceSpec], expected: int) -> None:
    restored, outside = tmp_path / "restored", tmp_path / "outside"
    (restored / "db").mkdir(parents=True)
    for file in (restored / "db/rows", restored / "of-root", outside):
        file.touch()
    (restored / "link").symlink_to(outside)
    owned = [restored / name for name in ("", "db", "db/rows", "link")]
    for path in (*owned, outside):
        os.lchown(path, saved, saved)
    if live is not None:
        (tmp_path / "live").mkdir()
        os.chown(tmp_path / "live", live, live)
    assert bool(adopt_files(restored, tmp_path / "live", writers)) == (expected != saved)
    assert {path.lstat().st_uid for path in owned} == {expected}
    assert (outside.stat().st_uid, (restored / "of-root").stat().st_uid) == (saved, 0)
