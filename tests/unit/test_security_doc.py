"""docs/reference/security.md cites tests that exist, and its table of secret files matches what a deploy writes."""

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
CITATION = re.compile(r"\btest_\w+\b(?!\.py)")


def test_every_cited_test_exists() -> None:
    sources = "".join(path.read_text() for path in (RESOURCES_DIR / "tests").rglob("test_*.py"))
    cited = set(CITATION.findall(DOCUMENT))
    assert cited
    assert cited - set(re.findall(r"\ndef (test_\w+)", sources)) == set()
    assert [path for path in re.findall(r"\btests/[\w/]+\.py", DOCUMENT) if not (RESOURCES_DIR / path).is_file()] == []


def test_every_protection_cites_a_test() -> None:
    lists = re.findall(r"^Protections:\n\n((?:.+\n)+)", DOCUMENT, re.MULTILINE)
    assert lists
    assert [item for items in lists for item in items.split("\n- ") if not CITATION.search(item)] == []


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
