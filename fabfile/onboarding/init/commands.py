"""The `init` command."""

from __future__ import annotations

import os
from pathlib import Path

from invoke.context import Context

from ...session.console.command import command
from ...session.console.options import parse_comma_list
from ...session.console.output import confirm, print_json
from . import operations, views
from .model import parse_request


@command(
    positional=["host"],
    help={
        "host": "one or more servers, as [user@]host[:port] or an ssh_config alias; three can survive the loss of one",
        "domain": "serve the application at this domain, with HTTPS (default: plain HTTP at the servers' addresses)",
        "from_": "what to read: a Compose file, a Dockerfile, a Procfile, or `framework` for the code (default: ask)",
        "yes": "do not prompt, and take the guessed defaults of all questions",
        "key": "SSH private key (default: your SSH agent and ssh_config)",
        "name": "name of the new cluster, or of the application on an existing one (default: the name of this directory)",
        "fingerprint": "the expected host keys (SHA256:…), comma-separated in the order of the hosts, for scripts",
    },
)
def init(
    c: Context,
    host: str,
    domain: str = "",
    from_: str = "",
    key: str = "",
    name: str = "",
    fingerprint: str = "",
    yes: bool = False,
    json: bool = False,
    debug: bool = False,
) -> None:
    """Check your servers, and write hosts.yml and services.yml for the application in this directory.

    With a manager of an existing cluster, it writes only services.yml, which adds an application to that cluster.
    Never overwrites a file, and changes nothing on the servers except to store that application's secrets.
    """
    request = parse_request(
        host.split(),
        Path.cwd(),
        domain=domain,
        key=key,
        name=name,
        source=from_,
        fingerprints=parse_comma_list("--fingerprint", fingerprint),
    )
    proposal = operations.propose(request, os.environ, yes=yes)
    if not json:
        views.print_hosts(proposal)
    views.print_proposal(proposal)
    if proposal.changes:
        confirm("Write these files?", yes, recorded=False)
        operations.apply(proposal)
    views.print_next_steps(proposal)
    if json:
        print_json(views.to_json(proposal))
