"""The `upgrade` command."""

from __future__ import annotations

from pathlib import Path
from typing import cast

from invoke.context import Context
from voluptuous import Invalid

from ....common.errors import InputError
from ....config.inventory.keys import MIN_CADDY_VERSION, MIN_CONSUL_VERSION
from ....config.model.cluster import BinarySource
from ....config.yaml.validators import version_validator
from ....session.artifacts.binaries import load_pins
from ....session.artifacts.model import ConfigurableProgram, candidate_sources
from ....session.console.command import command
from ....session.console.inputs import load_inventory, require_hosts_file
from ..upgrade import check_upgrade, run_upgrade


@command(
    positional=["program", "version"],
    help={
        "program": "consul or caddy",
        "version": "such as 1.22.7, or a local binary as ./FILE ({arch} expands to amd64, …)",
    },
)
def upgrade(
    c: Context,
    program: str,
    version: str,
    inventory_: str = "",
    yes: bool = False,
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Upgrade Consul or Caddy one host at a time, the Raft leader last. Safe to re-run if interrupted."""
    if program not in ("consul", "caddy"):
        raise InputError(
            [f"upgrade {program}: must be consul or caddy"],
            "for OS packages: inv host.update all; for the agents: inv deploy --hosts all",
        )
    target = cast("ConfigurableProgram", program)
    desired = _parse_binary(target, version)
    require_hosts_file(inventory_)
    cluster = load_inventory(inventory_)
    hosts = cluster.hosts_with_role("loadbalancer") if target == "caddy" else cluster.hosts
    if not hosts:
        raise InputError([f"upgrade caddy: {cluster.source.name} has no load balancer"], "inv upgrade consul VERSION")
    run_upgrade(cluster, target, check_upgrade(cluster, target, desired, hosts), hosts, yes)


def _parse_binary(program: ConfigurableProgram, text: str) -> BinarySource:
    """Parse the VERSION argument, which is a file if it contains a slash.

    Raises:
        InputError: The version is invalid or too old.
        ArtifactError: The version has no pinned checksum. The error lists the closest versions.
    """
    if "/" in text:
        return BinarySource(file=Path(text).expanduser().absolute())
    try:
        oldest = MIN_CONSUL_VERSION if program == "consul" else MIN_CADDY_VERSION
        desired = BinarySource(version_validator(program.title(), oldest)(text))
    except Invalid as error:
        hint = f"inv upgrade {program} {load_pins(program).default}"
        raise InputError([f"upgrade {program} {text}: {error.msg}"], hint) from None
    candidate_sources(program, desired, "amd64", load_pins(program))
    return desired
