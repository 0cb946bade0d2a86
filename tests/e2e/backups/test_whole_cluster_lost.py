"""Rehearse the runbook on other machines while production runs. Then lose production, take over, and let it return."""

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

from fabfile.artifacts.binaries import cache_dir
from fabfile.lab import compose
from fabfile.lab.power import find_power_switch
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


@dataclass
class Shell:
    """The operator's shell, which runs the runbook's lines and confirms their prompts."""

    directory: Path
    env: dict[str, str]

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        program, *words = shlex.split(line.replace("~", self.env["HOME"]))
        if program == "nexus":
            words += ["--yes"] * (words[0] in ("trust", "deploy", "snapshot.restore", "volume.restore", "takeover"))
            result = forked_inv.run(words, self.env, self.directory, 240)
            print(f"{self.directory.name}$ {line}\n{result.stdout}{result.stderr[-1500:]}")
            return result
        if program == "cd":
            self.directory = Path(words[0])
        elif program == "export":
            self.env.update(word.split("=") for word in words)
        else:
            assert program == "unset"
            self.env = {name: value for name, value in self.env.items() if name not in words}
        return subprocess.CompletedProcess(line, 0, "", "")

    def run_ok(self, block: str) -> str:
        """Run lines that must succeed, and return their stderr."""
        output = ""
        for line in block.splitlines():
            result = self.run(line)
            assert result.returncode == 0, f"{line}: {result.stderr}"
            output += result.stderr
        return output

    def assert_refuses_old_hosts(self, directory: Path, *commands: str) -> None:
        for command in commands:
            result = Shell(directory, self.env).run(f"nexus {command}")
            assert (result.returncode, "but the state directory belongs to" in result.stderr) == (1, True), result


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
        lab.run("w1", f"echo photo >{VOLUMES}/{UPLOADS}/photo")
        write_project(lab, roles=roles, backups=backups, services={"db": database})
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
        shell = Shell(project, shop.env | env | {"NEXUS_HOSTS": str(production.inventory)})
        prepare, set_up, restore, restore_volume, deploy, take_over, verify = (b.text for b in code_blocks(RUNBOOK))

        replace_addresses(lab.inventory, "m1")  # the operator overlooks the worker
        shell.run_ok(prepare)
        shell.assert_refuses_old_hosts(project, "deploy")
        shell.run("nexus destroy --hosts w1 --volumes --cluster lab --yes")
        replace_addresses(lab.inventory, "w1")
        shell.run_ok(prepare.splitlines()[-1])
        assert "no service was started" in shell.run(set_up).stderr
        volumes = re.findall(r"next: \S+ volume.restore (\S+)", shell.run_ok(restore))
        assert {*volumes} == {VOLUME, UPLOADS}
        eventually(lambda: "has had data there" in lab.inv("service.list").stderr)
        assert lab.run(worker, f"cd {VOLUMES} && find *").split() == [UPLOADS, f"{UPLOADS}/lost+found"]
        for volume in volumes:
            shell.run_ok(restore_volume.replace("VOLUME", volume))
        set_token = "secrets.set TOKEN --file public/index.html"
        shell.assert_refuses_old_hosts(clones[0], "deploy", set_token, "app.remove shop --volumes --yes")
        shell.assert_refuses_old_hosts(production.inventory.parent, "destroy --cluster lab --yes")
        for directory in (*clones, project):
            replace_addresses(directory / "services.yml", "m1")
            shell.run_ok(deploy.replace("PROJECT", str(directory)))
        for domain, page in ((DOMAIN, "shop"), (SITE["domain"], "blog")):
            lab.eventually(worker, f"curl -sk --noproxy '*' --resolve {domain}:443:127.0.0.1 https://{domain} | grep {page}")

        assert lab.secrets()["services"] == production.secrets()["services"]
        assert committed <= stored_rows(lab, worker)
        assert lab.run(worker, f"cat {VOLUMES}/{UPLOADS}/photo") == "photo\n"
        assert lab.consul(manager, "kv get app/setting") == "saved\n"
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
