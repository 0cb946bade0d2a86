"""A server with the firewall rules of Oracle Cloud's images, and its operator.

It is a lab node without `nft`. With NEXUS_TEST_THIS_MACHINE=1, it is the machine that runs the tests. That changes its
firewall, its SSH keys and its packages, so use it only on a machine that is discarded afterwards, such as a CI runner.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from fabfile.lab import compose, nodes
from fabfile.lab.keys import key_file
from tests.e2e.support.lab import ROOT
from tests.e2e.support.namespaces import exec_argv
from tests.e2e.support.new_user import set_up_home

IS_THIS_MACHINE = os.environ.get("NEXUS_TEST_THIS_MACHINE") == "1"
ORACLE_RULES = "\n".join(re.findall(r"iptables -A .*", (ROOT / "fabfile/lab/node/cloud-node.sh").read_text()))
_OWN_ADDRESS = "198.18.200.1"
# A visitor, whose packets arrive on an interface and pass the host's firewall.
_ADD_VISITOR = f"""
ip netns add visitor
ip link add visitor0 type veth peer name eth0 netns visitor
ip address add {_OWN_ADDRESS}/30 dev visitor0; ip link set visitor0 up
ip -n visitor address add 198.18.200.2/30 dev eth0; ip -n visitor link set eth0 up
"""
_ACCEPT_KEY = """
install -d -m 0700 /root/.ssh; cat >>/root/.ssh/authorized_keys
command -v sshd || apt-get install --yes openssh-server
systemctl start ssh
"""


@dataclass(frozen=True)
class StockHost:
    """`ssh` is its address for the operator. `prefix` precedes a command that runs on it as root."""

    ssh: str
    key: Path
    prefix: Sequence[str] = ()

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell script, which must succeed, and return its stdout."""
        argv = [*self.prefix, "sh", "-ec", script]
        result = subprocess.run(argv, input=stdin, text=True, capture_output=True, timeout=300, check=False)
        assert result.returncode == 0, f"{script}: {result.stdout}{result.stderr}"
        return result.stdout

    @property
    def fingerprint(self) -> str:
        return self.run("ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]

    def visit(self) -> str:
        """Return the home page, as a client in another network namespace gets it, or curl's error."""
        return self.run(f"ip netns exec visitor curl --noproxy '*' -sS -m 20 http://{_OWN_ADDRESS}/ 2>&1 || :").strip()


def lab_host(name: str, *, has_rules: bool = True) -> StockHost:
    """Remove `nft` from a new lab node, and add the rules."""
    address = next(node.ssh for node in compose.NODES if node.name == name)
    host = StockHost(address, key_file(nodes.STATE_DIRECTORY), exec_argv(name))
    host.run(f"dpkg --remove nftables; {_ADD_VISITOR}\n{ORACLE_RULES if has_rules else ''}")
    return host


def this_machine(directory: Path) -> StockHost:
    """Let root log in to this machine with a new key, which is stored in `directory`, and add the rules."""
    host = StockHost(_OWN_ADDRESS, directory / "id_ed25519")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", host.key], check=True)
    host.run(_ACCEPT_KEY, host.key.with_suffix(".pub").read_text())
    # A Docker package may depend on nftables, so only its program is removed. The deploy reinstalls that.
    host.run(f"rm -f /usr/sbin/nft; {_ADD_VISITOR}{ORACLE_RULES}")
    return host


class Project:
    """An operator's empty directory `shop`, in a new home directory."""

    def __init__(self, home: Path, key: Path) -> None:
        self._env = set_up_home(home, key) | {"COLUMNS": "300"}
        self.directory = home / "shop"
        self.directory.mkdir()

    def attempt(self, *arguments: str) -> tuple[int, str]:
        """Run `nexus`, and return its exit code and its output."""
        argv, pipe = ["nexus", *arguments], subprocess.PIPE
        result = subprocess.run(
            argv, env=self._env, cwd=self.directory, text=True, stdout=pipe, stderr=subprocess.STDOUT, check=False
        )
        print(f"$ {' '.join(argv)}\n{result.stdout}", flush=True)
        return result.returncode, result.stdout

    def run(self, *arguments: str) -> str:
        """Run `nexus`, which must succeed, and return its output."""
        code, output = self.attempt(*arguments)
        assert code == 0, output
        return output

    def init(self, *hosts: StockHost) -> str:
        fingerprints = ",".join(host.fingerprint for host in hosts)
        return self.run("init", *(f"root@{host.ssh}" for host in hosts), "--yes", "--fingerprint", fingerprints)
