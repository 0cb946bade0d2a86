"""The `--version` subcommand: print the release of the agents."""

import pkgutil


def version() -> str:
    """Return the toolkit version and the source digest, which are written when the archive is built."""
    return (pkgutil.get_data("nexus_agents", "VERSION") or b"unbuilt").decode().strip()


def main() -> int:
    """Print the version, and return 0."""
    print(f"nexus-agents {version()}")
    return 0
