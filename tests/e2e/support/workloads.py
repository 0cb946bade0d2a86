"""Define a test module's services. They need no clean-up: the next module starts from the original services.yml."""

from __future__ import annotations

import http.client
from collections.abc import Mapping
from typing import Any

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from tests.e2e.support.lab import Lab, service_lines


def set_services(lab: Lab, entries: Mapping[str, Any]) -> None:
    """Add services to services.yml, or replace those that an earlier call added. Nothing is deployed."""
    file, replaced = lab.inventory.with_name("services.yml"), tuple(f"  {name}: {{" for name in entries)
    others = [line for line in file.read_text().splitlines(keepends=True) if not line.startswith(replaced)]
    file.write_text("".join(others) + service_lines(entries))


def set_secret(lab: Lab, name: str, value: str) -> None:
    file = lab.inventory.with_name("secret-value")
    file.write_text(value)
    lab.inv_ok("secrets.set", name, "--yes", "--file", str(file))
    file.unlink()


def python_command(program: str) -> list[str]:
    """Return a `command` that runs the Python source text."""
    return ["python3", "-c", f"exec({program!r})"]


def is_serving(target: LoadTarget) -> bool:
    """Return whether the load balancer responds with 200. Handshakes fail until Caddy has issued the certificate."""
    try:
        return fetch(target, make_tls_context(target))[0] == 200
    except OSError, http.client.HTTPException:
        return False
