"""Test the scheduled snapshot script and its token against a real Consul with ACLs."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from fabfile.common.scripts import load_shell_script
from fabfile.session.consul_client.acl_policies import token_rules
from fabfile.session.consul_client.snapshot_format import parse_snapshot
from tests.support.consul.real_api import real_consul

ACL = {"enabled": True, "default_policy": "allow"}


def test_snapshot_token_can_take_snapshots(tmp_path: Path) -> None:
    """Consul refuses without a token. The file is complete and readable only by root."""
    with real_consul(tmp_path, acl=ACL, unix_socket=True) as consul:
        management = consul.call("PUT", "/v1/acl/bootstrap")[2]["SecretID"]
        policy = {"Name": "timer", "Rules": json.dumps(token_rules("snapshot/m1", ["m1"]))}
        assert consul.call("PUT", f"/v1/acl/policy?token={management}", policy)[0] == 200
        token = consul.call("PUT", f"/v1/acl/token?token={management}", {"Policies": [{"Name": "timer"}]})[2]["SecretID"]
        root = tmp_path / "root"
        for directory in ("usr/local/bin", "etc/nexus", "var/lib", "run/consul"):
            (root / directory).mkdir(parents=True)
        (root / "usr/local/bin/consul").symlink_to(os.environ.get("NEXUS_TEST_CONSUL") or tmp_path / "consul")
        (root / "run/consul/http.sock").symlink_to(consul.socket)

        def take(secret: str, blocks: str = "unlimited") -> subprocess.CompletedProcess[str]:
            (root / "etc/nexus/secret-snapshot-token").write_text(f"{secret}\n")
            return subprocess.run(
                ["sh", "-c", f'ulimit -f {blocks} && exec sh "$@"', "sh", "-s", "--", str(root), "take", "scheduled", "3"],
                input=load_shell_script("snapshot"),
                text=True,
                timeout=60,
                capture_output=True,
                check=False,
            )

        assert "Permission denied" in take("").stderr
        result = take(token)
        assert (result.returncode, result.stderr) == (0, "")
        [file] = (root / "var/lib/nexus-snapshots").iterdir()
        assert file.stat().st_mode & 0o777 == 0o600
        assert "ready" in parse_snapshot(file.read_bytes()).keys

        directory = root / "var/lib/nexus-snapshots"
        os.utime(directory, (1.0, 1.0))
        assert take(token, "0").returncode == 3  # emulates a full disk
        assert (list(directory.iterdir()), directory.stat().st_mtime) == ([file], 1.0)  # alerts use the directory's mtime
        assert take(token).returncode == 0
        assert directory.stat().st_mtime > 1.0
