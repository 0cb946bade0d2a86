"""Example tasks for your own cluster. Copy this file next to hosts.yml, and run `inv disk`."""

from invoke import Context, Exit, task
from nexus_ops.api import NexusError, connect


@task(help={"hosts": "roles or host names, such as managers,w1"})
def disk(_: Context, hosts: str = "workers") -> None:
    """Show how full each host's root file system is."""
    try:
        with connect(hosts) as group:
            results = group.run("df -P /", hide=True, in_stream=False)
            for connection in group:
                print(connection.original_host, results[connection].stdout.split()[-2])
    except NexusError as error:
        raise Exit(f"error: {error}") from None
