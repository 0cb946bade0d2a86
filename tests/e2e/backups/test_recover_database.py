"""Reinstall every server of a replicated database under writes, and recover from a clone, with kills along the way."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

from fabfile.lab import nodes
from fabfile.lab.keys import known_hosts_file
from tests.e2e.support.backups import VOLUMES, s3_server, write_project
from tests.e2e.support.baseline import remove_nodes
from tests.e2e.support.lab import RELEASES, ROOT, Lab, eventually
from tests.e2e.support.postgres import CLIENT, DB, SECONDS, Postgres, Writer
from tests.support.restic import restic_binary

ROLES = {"m1": ["manager", "worker", "loadbalancer"], "w1": ["worker"], "w2": ["worker"]}
# It fails on a database that is not restored, and records each run on one that is.
MIGRATION = ["sh", "-c", 'psql -v ON_ERROR_STOP=1 "$DATABASE_URL" -c "INSERT INTO migrations DEFAULT VALUES"']
UPLOADER = {
    **{key: value for key, value in CLIENT.items() if key != "replicas"},
    "labels": {"host": "w1"},
    "volumes": [{"source": "uploads", "target": "/srv", "backup": {"every": "1h", "keep": "1d"}}],
}


def kill_after(text: str, argv: list[str], env: dict[str, str]) -> None:
    """Run `inv`, and kill it as soon as it has printed `text`."""
    with subprocess.Popen([ROOT / "inv", *argv], env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        for line in process.stdout or ():
            print(line.decode(), end="")
            if text in line.decode():
                process.kill()
                return
    raise AssertionError(f"the command ended without printing {text!r}")


def test_killed_recovery_continues_and_returns_to_the_last_upload(fresh_lab: Lab, tmp_path: Path) -> None:
    database = Postgres(lab := fresh_lab)
    database.provide_images()
    with s3_server() as s3:
        services = {"db": DB, "client": CLIENT, "uploader": UPLOADER}
        write_project(lab, roles=ROLES, backups={"offsite": s3.destination()}, services=services)
        s3.store_keys(lab)
        lab.inv_ok("deploy", "--yes", timeout=4 * SECONDS)
        (tmp_path / "passphrase").write_text("correct horse")
        export = [str(tmp_path / "prod.age"), "--passphrase-file", str(tmp_path / "passphrase")]
        database.sql("CREATE TABLE migrations (id serial)")
        database.deploy(uploader=UPLOADER | {"release": MIGRATION})
        (tmp_path / "password").write_text("set-but-never-deployed")
        lab.inv_ok("secrets.set", "DB_PASSWORD", "--file", str(tmp_path / "password"), "--yes")
        lab.inv_ok("secrets.export", *export)
        lab.run("w1", f"echo photo >{VOLUMES}/uploads/photo")
        lab.inv_ok("volume.backup", "uploads", "--yes")
        eventually(lambda: json.loads(lab.inv_ok("volume.backups", "db-data", "--json"))["ranges"], SECONDS)
        with Writer(database) as writer:
            shipped = set(writer.acknowledged)
            lab.inv_ok("volume.download", "db-data", str(tmp_path / "now.gz"), "--at", "latest", timeout=SECONDS)
            remove_nodes()

        nodes.up(print, desired=RELEASES)
        database.provide_images()
        clone = shutil.copytree(lab.inventory.parent, tmp_path / "clone", ignore=shutil.ignore_patterns(".nexus"))
        shutil.copy(known_hosts_file(nodes.STATE_DIRECTORY), clone / "known_hosts")
        (tmp_path / "restic").symlink_to(restic_binary())
        database = Postgres(lab := Lab(clone / "hosts.yml"))
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NO_PROXY": "*", "no_proxy": "*"}
        command = ["recover", *export, "--yes"]
        for text in ("first start", "restoring Consul's state", "db-data: restored"):
            kill_after(text, command, lab.env(env))
        result = lab.inv(*command, "--json", env=env, timeout=2 * SECONDS)
        print(result.stderr)
        assert (result.returncode, "error:" in result.stderr) == (0, False)
        assert {v["name"]: v["kept"] for v in json.loads(result.stdout)["volumes"]} == {"db-data": True, "uploads": False}

        database.wait_ready()
        assert not shipped & writer.missing()
        assert lab.run("w1", f"cat {VOLUMES}/uploads/photo") == "photo\n"
        assert database.sql("SELECT count(*) FROM migrations") == "2"
        lab.inv_ok("takeover", "--yes")
        lab.wait_healthy(SECONDS)
        assert "still installed" in lab.inv(*command, env=env).stderr
        assert "nothing changed" in lab.inv_ok("deploy", "--yes")
