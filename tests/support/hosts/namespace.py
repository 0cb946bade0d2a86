"""Run commands in private network and mount namespaces."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest

from tests.support.platforms import skip_unless_linux

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# /run holds wireguard-go's socket, and /sys must list the interfaces of the new namespace.
_NAMESPACE = "mount -t tmpfs tmpfs /run && mount -t sysfs sysfs /sys && ip link set lo up && echo ready && exec cat"


class Namespace:
    """Private network and mount namespaces, which end with `stack`."""

    def __init__(self, stack: ExitStack) -> None:
        skip_unless_linux()
        argv = ["unshare", "--net", "--mount", "sh", "-c", _NAMESPACE]
        holder = stack.enter_context(
            subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env={"PATH": PATH})
        )
        assert holder.stdout
        if holder.stdout.readline() != "ready\n":
            pytest.skip("network and mount namespaces are not available")
        self.pid = holder.pid
        self.prefix = ["nsenter", "--target", str(self.pid), "--net", "--mount", "--"]

    def run(self, command: str, stdin: str = "") -> str:
        argv = [*self.prefix, "sh", "-ec", command]
        result = subprocess.run(argv, input=stdin, text=True, capture_output=True, env={"PATH": PATH}, check=False)
        assert result.returncode == 0, f"{command}: {result.stderr}"
        return result.stdout

    def add_rule(self, hook: str, rule: str, kind: str = "filter") -> None:
        chain = f"chain {hook} {{\ntype {kind} hook {hook} priority 0;\n{rule}\n}}"
        self.run("nft -f -", f"table inet test {{\n{chain}\n}}\n")
