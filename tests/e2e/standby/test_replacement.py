"""Standby volumes through a start-first update, the replacement of their hosts, and the loss of the whole cluster."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.lab import compose, nodes
from fabfile.lab.keys import known_hosts_file
from tests.e2e.support.backups import S3Server, s3_server, write_project
from tests.e2e.support.baseline import remove_nodes
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.lab import RELEASES, Lab
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import SECONDS, SERVERS, VOLUMES, Site, upload_service, uploading
from tests.support.restic import restic_binary

_ADDRESSES = {node.name: node.ssh for node in compose.NODES}
_ROLES = dict.fromkeys(SERVERS, ("manager", "worker", "loadbalancer"))
# As `init` writes it for uploads.
_WEB = upload_service() | {"update": "start-first"}
_WEB["volumes"] = [volume | {"writers": ["web"]} for volume in _WEB["volumes"]]


@pytest.fixture(scope="module")
def s3(fresh_lab: Lab) -> Iterator[S3Server]:
    with s3_server() as server:
        yield server


@pytest.fixture(scope="module")
def site(fresh_lab: Lab, s3: S3Server) -> Site:
    write_project(fresh_lab, roles=_ROLES, backups={"offsite": s3.destination()}, services={"web": _WEB})
    s3.store_keys(fresh_lab)
    fresh_lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    return Site(fresh_lab)


def replace_host(lab: Lab, host: str, node: str, *options: str) -> None:
    arguments = (host, _ADDRESSES[node], "--fingerprint", fingerprint(lab, node), *options)
    print(lab.inv_ok("host.replace", *arguments, "--yes", timeout=3 * SECONDS))


def test_start_first_update_fails_no_upload_and_keeps_the_standby(site: Site) -> None:
    hosts = site.hosts_in_sync()
    site.configure(web=_WEB | {"env": {"VERSION": "2"}})
    with uploading() as uploads:
        site.lab.inv_ok("deploy", "--yes")
    assert (uploads.failed, site.missing(uploads)) == ([], set())
    assert site.hosts_in_sync() == hosts


def test_replacing_the_active_host_loses_nothing_whether_it_runs_or_is_dead(site: Site) -> None:
    lab = site.lab
    lab.inv_ok("volume.move", VOLUMES[0], "w2", "--yes")
    _, standby, _ = site.hosts_in_sync()
    with uploading() as uploads:
        replace_host(lab, "w2", "spare")
    assert site.hosts_in_sync()[0] == standby
    assert site.missing(uploads) == set()

    lab.inv_ok("volume.move", VOLUMES[0], "w2", "--yes")
    _, standby, _ = site.hosts_in_sync()
    with Postgres(lab).powered_off("spare"):
        lab.eventually(standby, "systemctl is-active nexus-svc-web", SECONDS)
        replace_host(lab, "w2", "w2", "--dead")
        site.hosts_in_sync()
        lab.inv_ok("volume.move", VOLUMES[0], "w2", "--yes")
        assert site.missing(uploads) == set()


def test_recovered_volumes_have_their_data_and_a_standby(site: Site, tmp_path: Path) -> None:
    lab = site.lab
    (tmp_path / "passphrase").write_text("correct horse")
    export = [str(tmp_path / "prod.age"), "--passphrase-file", str(tmp_path / "passphrase")]
    lab.inv_ok("secrets.export", *export)
    with uploading():
        pass
    saved = site.stored(site.hosts()[0], *VOLUMES)
    for name in VOLUMES:
        lab.inv_ok("volume.backup", name)
    remove_nodes()

    nodes.up(print, desired=RELEASES)
    clone = shutil.copytree(lab.inventory.parent, tmp_path / "clone", ignore=shutil.ignore_patterns(".nexus"))
    shutil.copy(known_hosts_file(nodes.STATE_DIRECTORY), clone / "known_hosts")
    (tmp_path / "restic").symlink_to(restic_binary())
    site = Site(lab := Lab(clone / "hosts.yml"))
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NO_PROXY": "*", "no_proxy": "*"}
    print(lab.inv_ok("recover", *export, "--yes", env=env, timeout=4 * SECONDS))
    lab.inv_ok("takeover", "--yes")
    active, standby, _ = site.hosts_in_sync()
    assert site.stored(active, *VOLUMES) == saved
    assert "nothing changed" in lab.inv_ok("deploy", "--yes")
    with Postgres(lab).powered_off(active):
        lab.eventually(standby, "systemctl is-active nexus-svc-web", SECONDS)
        assert site.stored(standby, *VOLUMES) == saved
