"""Rehearse `recover` on other machines while production runs. Then lose production, take over, and let it return."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyrage import x25519

from fabfile.lab import compose
from fabfile.lab.power import find_power_switch
from fabfile.session.artifacts.binaries import cache_dir
from nexus_agents.protocol import keys
from tests.e2e.support import forked_inv
from tests.e2e.support.backups import (
    VOLUME,
    VOLUMES,
    CommitWriter,
    S3Server,
    postgres_service,
    s3_server,
    set_secret,
    stored_rows,
    write_project,
)
from tests.e2e.support.deploy_keys import Gate, add_holder
from tests.e2e.support.lab import ROOT, Lab, eventually
from tests.e2e.support.public_dns import dns_server
from tests.e2e.support.repositories import Repository
from tests.support.markdown import code_blocks
from tests.support.restic import restic_binary

RUNBOOK = ROOT / "docs/runbook/whole-cluster-lost.md"
NODES = {node.name: node for node in compose.NODES}
REPLACEMENTS = {"m1": "m2", "w1": "m3"}  # host name -> the node that takes its place
POLICY = {"every": "1h", "keep": "1d"}
DOMAIN = "files.lab.test"
UPLOADS = "shop_uploads"
SITE = {"static": "./public", "domain": "blog.lab.test"}
FILES = {
    "source": "./public",
    "port": 8000,
    "domain": DOMAIN,
    "command": ["sh", "-c", "touch /srv/uploads/started; exec python3 -m http.server 8000"],
    "volumes": [{"source": "uploads", "target": "/srv/uploads", "backup": POLICY}],
}
CACHE = {"command": ["sleep", "infinity"], "volumes": [{"source": "cache", "target": "/srv/cache", "backup": False}]}


@dataclass
class Shell:
    """The operator's shell, which runs the runbook's lines and confirms their prompts."""

    directory: Path
    env: dict[str, str]

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        program, *words = shlex.split(line.replace("~", self.env["HOME"]))
        if program == "nexus":
            if words[0] in ("recover", "takeover"):
                words.append("--yes")
            result = forked_inv.run(words, self.env, self.directory, 240)
            print(f"{self.directory.name}$ {line}\n{result.stdout}{result.stderr[-1500:]}")
            return result
        assert program == "cd"
        self.directory = Path(words[0])
        return subprocess.CompletedProcess(line, 0, "", "")

    def run_ok(self, block: str) -> str:
        """Run lines that must succeed without an error message, and return their output."""
        output = ""
        for line in block.splitlines():
            result = self.run(line)
            assert (result.returncode, "error:" in result.stderr) == (0, False), f"{line}: {result.stderr}"
            output += result.stdout + result.stderr
        return output

    def refusal(self, line: str, **env: str) -> str:
        result = Shell(self.directory, self.env | env).run(line)
        assert result.returncode == 1, result
        return result.stderr


def create_application(directory: Path, services: dict[str, Any]) -> Repository:
    repository = Repository.create(directory)
    document = {"app": directory.name, "cluster": [f"root@{NODES['m1'].ssh}"], "services": services}
    repository.commit({"services.yml": document, "public/index.html": directory.name})
    return repository


def replace_addresses(file: Path, *hosts: str) -> None:
    for host in hosts:
        file.write_text(file.read_text().replace(NODES[host].ssh, NODES[REPLACEMENTS[host]].ssh))


def cache_without_sources(directory: Path) -> Path:
    """Return a download cache like that of an operator who has never deployed the applications."""
    directory.mkdir()
    for entry in cache_dir(os.environ).iterdir():
        if entry.name != "sources":
            (directory / entry.name).symlink_to(entry)
    return directory


def fingerprint(production: Lab) -> list[str]:
    """Return what a command on production would change: its state, applications, audit log, files and mesh peers."""
    script = "cat /etc/nexus/host.json; wg show all endpoints; ls /var/lib/nexus-volumes; cksum /var/lib/nexus/cluster-state"
    return [
        *(production.run(host, script, check=False) for host in REPLACEMENTS),
        *(production.consul("m1", f"kv get -recurse {prefix}") for prefix in (keys.DESIRED, keys.APPLICATIONS, keys.AUDIT)),
    ]


def offsite_snapshots(lab: Lab) -> list[Any]:
    return [entry for entry in json.loads(lab.inv("snapshot.list", "--json").stdout) if entry["repository"] == "offsite"]


def stored_files(s3: S3Server) -> set[str]:
    """Return the names of all objects in the bucket."""
    options = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{s3.access_key}:{s3.secret_key}", "--noproxy", "*"]
    listing = subprocess.run(["curl", "-sSf", *options, s3.url], capture_output=True, text=True, check=True).stdout
    return set(re.findall("<Key>(.+?)</Key>", listing))


def test_runbook_can_be_rehearsed_and_recovers_the_cluster(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, manager, worker = fresh_lab, REPLACEMENTS["m1"], REPLACEMENTS["w1"]
    with s3_server() as s3, dns_server(lab, NODES["spare"].cluster) as dns:
        roles = {"m1": ["manager"], "w1": ["worker", "loadbalancer"]}
        backups = {"nearby": {"host": "m1"}, "offsite": s3.destination()}
        lab.inventory.write_text(lab.inventory.read_text() + dns.inventory_line() + "https: {internal: true}\n")
        write_project(lab, roles=roles, backups=backups, services={})
        lab.inventory.with_name("services.yml").unlink()
        dns.store_key()
        s3.store_keys(lab)
        database = postgres_service(lab, ["w1", worker], POLICY)
        lab.deploy()
        # The recovery key is older than the database's volume and a secret.
        lab.inv_ok("secrets.export", str(tmp_path / "prod.key"), "--recovery-key")
        set_secret(lab, "SET_LATER", "after the key was saved")
        lab.consul("m1", "kv put app/setting saved")
        shop = create_application(tmp_path / "shop", {"files": FILES})
        blog = create_application(tmp_path / "blog", {"site": SITE})
        for app in (shop, blog):
            app.inv_ok("deploy", "--yes")
        holders = [add_holder(shop, name, tmp_path / name) for name in ("kept", "removed")]
        shop.inv_ok("access.remove", "removed")
        lab.run("w1", f"echo photo >{VOLUMES}/{UPLOADS}/photo")
        write_project(lab, roles=roles, backups=backups, services={"db": database, "cache": CACHE})
        lab.deploy()
        with CommitWriter(lab, "w1") as writer:
            writer.await_more()
            committed = writer.committed_before(time.time())
            lab.inv_ok("volume.backup", VOLUME, "--to", "offsite")
        shop.inv_ok("volume.backup", "uploads", "--to", "offsite", "--yes")
        published_at = json.loads(lab.consul("m1", "kv get nexus/backups/policies"))["volumes"][VOLUME]["since"]
        eventually(lambda: offsite_snapshots(lab)[0]["at"] >= published_at - 0.5)

        lab.wait_healthy()
        eventually(lambda: all(volume["state"] == "ok" for volume in lab.status()["backups"]["volumes"].values()))
        eventually(lambda: "running_since" not in lab.consul("m1", "kv get -recurse nexus/backups/reports/"))
        eventually(lambda: not any("/locks/" in name for name in stored_files(s3)))
        before = stored_files(s3)
        assert f"lab/volume-{VOLUME}/config" in before

        production, untouched = lab, fingerprint(lab)
        project = shutil.copytree(lab.inventory.parent, tmp_path / "rehearsal", ignore=shutil.ignore_patterns(".nexus"))
        shutil.copy(tmp_path / "prod.key", project)
        lab = Lab(project / "hosts.yml")
        clones = [app.clone(tmp_path / f"{app.directory.name}-clone").directory for app in (shop, blog)]
        lab.run(worker, f"mkdir -p {VOLUMES}/{UPLOADS}/lost+found")  # like a new disk that is mounted there
        (tmp_path / "restic").symlink_to(restic_binary())
        env = {"AWS_ACCESS_KEY_ID": s3.access_key, "AWS_SECRET_ACCESS_KEY": s3.secret_key}
        env |= {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NO_PROXY": "*", "no_proxy": "*"}
        env |= {"NEXUS_CACHE": str(cache_without_sources(tmp_path / "cache"))}
        shell = Shell(project, shop.env | env)
        recover, recover_other, take_over, verify = (block.text.strip() for block in code_blocks(RUNBOOK))

        replace_addresses(lab.inventory, "m1")  # the operator overlooks the worker
        assert "still installed on w1" in shell.refusal(recover)
        replace_addresses(lab.inventory, "w1")
        (project / "other.key").write_text(str(x25519.Identity.generate()))
        assert "belongs to another cluster" in shell.refusal("nexus recover other.key")
        assert "neither a recovery key nor an export" in shell.refusal("nexus recover hosts.yml")
        assert "restic is not installed" in shell.refusal(recover, PATH="/nonexistent")
        assert "cannot read offsite" in shell.refusal(recover, AWS_SECRET_ACCESS_KEY="wrong")
        assert not lab.run(manager, "ls /etc/nexus /var/lib/nexus", check=False)
        assert "still installed on m1, w1" in Shell(production.inventory.parent, shell.env).refusal(
            f"nexus recover {tmp_path}/prod.key"
        )

        refusal = shell.refusal(recover)  # after the hosts are set up
        assert ("--accept-risk empty:cache" in refusal, "nothing was changed" in refusal) == (True, False)
        assert lab.run(worker, f"cd {VOLUMES} && find *").split() == [UPLOADS, f"{UPLOADS}/lost+found"]
        output = shell.run_ok(f"{recover} --accept-risk empty:cache")
        assert shop.git("rev-parse", "--short=12", "HEAD") in output
        assert not lab.run(worker, f"ls {VOLUMES}/{UPLOADS}/started", check=False)
        lab.run(worker, f"echo later >{VOLUMES}/cache/entry")
        assert "restored" not in shell.run_ok(f"{recover} --accept-risk empty:cache")
        assert lab.run(worker, f"cat {VOLUMES}/cache/entry") == "later\n"

        set_token = "secrets.set TOKEN --file public/index.html"
        assert "not waiting for a recovery" in Shell(clones[0], shell.env).refusal("nexus recover")  # still production
        for directory in clones:
            replace_addresses(directory / "services.yml", "m1")
            shell.run_ok(recover_other.replace("PROJECT", str(directory)))
        shell.directory = project
        assert "rollback" not in lab.inv("status").stdout
        for domain, page in ((DOMAIN, "shop"), (SITE["domain"], "blog")):
            lab.eventually(worker, f"curl -sk --noproxy '*' --resolve {domain}:443:127.0.0.1 https://{domain} | grep {page}")

        assert lab.secrets()["services"] == production.secrets()["services"]
        assert committed <= stored_rows(lab, worker)
        assert lab.run(worker, f"cat {VOLUMES}/{UPLOADS}/photo") == "photo\n"
        assert lab.consul(manager, "kv get app/setting") == "saved\n"
        assert [Gate(holder, manager).run("greet").returncode == 0 for holder in holders] == [True, False]
        expected = ["no backups, no DNS updates: this recovered cluster has not taken over"]
        eventually(lambda: lab.status()["problems"] == expected, describe=lambda: lab.inv("status"))
        for command in (["status"], ["doctor"], ["volume.backup", VOLUME]):
            result = lab.inv(*command, env={"COLUMNS": "80"})
            print(result.stdout, result.stderr)
            assert (result.returncode, "takeover" in result.stdout + result.stderr) == (1, True)
        Shell(clones[1], shell.env).run_ok(f"nexus {set_token}\nnexus app.remove blog --volumes --yes")
        assert "TOKEN" not in blog.inv_ok("secrets.list")
        assert fingerprint(production) == untouched
        assert dns.lookup(SITE["domain"]) == {NODES["w1"].cluster}
        assert stored_files(s3) == before
        assert dns.lookup(DOMAIN) == {NODES["w1"].cluster}
        assert production.status()["healthy"]

        switch = find_power_switch((name, NODES[name].ssh) for name in REPLACEMENTS)
        assert switch
        for name in REPLACEMENTS:
            switch.power_off(name)
        shell.run_ok(take_over)
        lab.wait_healthy(90)
        shell.run_ok(verify)
        replace_addresses(shop.directory / "services.yml", "m1")
        assert "but the state directory belongs to" in shop.refusal("deploy", "--yes")
        shutil.rmtree(shop.directory / ".nexus")
        assert "nothing changed" in shop.inv_ok("deploy", "--yes")
        lab.inv_ok("volume.backup", VOLUME)
        assert dns.lookup(DOMAIN) == {NODES[worker].cluster}

        for name in REPLACEMENTS:
            switch.power_on(name)
        eventually(lambda: production.status()["ownership"] == "superseded", 120)
        assert "has taken over" in production.inv("volume.backup", VOLUME).stderr
        assert dns.lookup(DOMAIN) == {NODES[worker].cluster}
        assert "nothing changed" in lab.deploy()
