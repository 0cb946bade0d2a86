"""The files of the gate for deploy keys. Nothing runs or listens until `deploy.access.install` installs a key."""

from __future__ import annotations

import json

from nexus_agents.protocol.access import ACCOUNT_SHELL

from ...common.scripts import load_python_program
from ...common.templates import render_template
from ...config.model.cluster import Cluster, Host
from ...config.model.secrets import Secrets
from ...session.facts.manifest import Manifest, text_file
from ...session.facts.paths import GATE_SETTINGS_FILE, GATE_TOKEN_FILE, GATE_UNITS, SYSTEMD_DIRECTORY


def gate_manifest(cluster: Cluster, host: Host, secrets: Secrets) -> Manifest:
    """Return the manifest for any host. It does not depend on the keys, so a rollback of the host revives none."""
    settings = {"token": GATE_TOKEN_FILE, "host": host.name}
    files = (
        text_file(GATE_SETTINGS_FILE, json.dumps(settings, indent=1, sort_keys=True) + "\n"),
        text_file(GATE_TOKEN_FILE, secrets.tokens[f"gate/{host.name}"].secret + "\n", "0600"),
        text_file(ACCOUNT_SHELL, load_python_program("gate_shell"), "0755"),
        *(text_file(SYSTEMD_DIRECTORY + unit, render_template(f"systemd/{unit}.j2", cluster)) for unit in GATE_UNITS),
    )
    return Manifest(files=files)
