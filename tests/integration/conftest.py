"""Integration tests run real servers, shell scripts and browsers on this machine, without the lab."""

from tests.support.cli_fixtures import _unreachable_managers, run_cli

__all__ = ["_unreachable_managers", "run_cli"]
