"""The tunnel to Consul's web interface."""

from __future__ import annotations

import os
import signal
import urllib.request

import pytest

from tests.e2e.support.lab import Lab, eventually


def test_ui_forwards_consuls_api_to_a_local_port(services_lab: Lab) -> None:
    """The port is closed when `inv consul-ui` exits."""

    def leader() -> str:
        try:
            with urllib.request.urlopen("http://127.0.0.1:18500/v1/status/leader", timeout=5) as reply:
                return str(reply.read().decode())
        except OSError as error:
            return repr(error)

    process = services_lab.start_inv("consul-ui", "--port", "18500")
    try:
        eventually(lambda: ":8300" in leader(), describe=leader)
    finally:
        os.killpg(process.pid, signal.SIGINT)
        process.wait(timeout=60)
    with pytest.raises(OSError, match="refused"):
        urllib.request.urlopen("http://127.0.0.1:18500/v1/status/leader", timeout=5)
