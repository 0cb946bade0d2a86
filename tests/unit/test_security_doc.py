"""The table of secret files in docs/reference/security.md matches what a deploy writes."""

from __future__ import annotations

import re
from dataclasses import replace

from pyrage import x25519

from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.model.cluster import AlertSettings, BackupDestination
from fabfile.config.model.secrets import Token
from fabfile.session.workspace.vault.credentials import token_names
from nexus_agents.protocol.dns import DnsProvider, DnsSettings
from tests.support.samples.cluster import CLUSTER, CONTEXT, HOSTS, SECRETS, desired_manifest

DOCUMENT = (RESOURCES_DIR / "docs/reference/security.md").read_text()


def test_secret_files_have_the_documented_permissions() -> None:
    cluster = replace(CLUSTER, alerts=AlertSettings({"slack": {"url": "https://x.example/"}}, {}))
    cluster = replace(cluster, dns=DnsSettings(provider=DnsProvider.HOOK, owner=""))
    cluster = replace(cluster, backups={"nearby": BackupDestination(host="all1")})
    tokens = {name: Token(f"accessor {name}", f"token-of-{name}") for h in HOSTS for name in token_names(h, cluster)}
    context = replace(
        CONTEXT, cluster=cluster, secrets=replace(SECRETS, tokens=tokens, snapshots=str(x25519.Identity.generate()))
    )
    deployed = {
        (file.path, file.mode, file.owner if file.mode == "0600" else f"{file.owner}:{file.group}")
        for file in desired_manifest("all1", context=context).files  # this host has every role
        if file.is_secret
    }
    assert set(re.findall(r"^\| `(/\S+)` \| (\d{4}) \| `(\S+)` \|", DOCUMENT, re.MULTILINE)) == deployed
