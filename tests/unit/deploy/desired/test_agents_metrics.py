"""Tests for the metrics agent's files and the scrape endpoint that `metrics_from` enables."""

from __future__ import annotations

import json
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.common.errors import InputError
from fabfile.config.inventory.parser import parse_inventory
from fabfile.config.model.secrets import SCRAPE_CERT, KeyPair
from fabfile.deploy.desired.agents import METRICS_PORT, metrics_manifest, scrape_token
from fabfile.deploy.desired.firewall import (
    cluster_addresses,
    firewall_manifest,
    firewall_view,
)
from fabfile.observe.monitoring.prometheus import render_scrape_files
from fabfile.session.facts.manifest import Manifest
from fabfile.session.facts.model import UnmanagedChain
from fabfile.session.facts.paths import FIREWALL_COEXIST_FILE, FIREWALL_RULES_FILE, FIREWALL_UFW_FILE
from fabfile.session.workspace.vault.store import _generate_secrets, add_missing_secrets
from tests.support.samples.cluster import ADDRESSES, AGENTS, CLUSTER, SECRETS

SCRAPED_CLUSTER = replace(CLUSTER, metrics_from=("203.0.113.7/32", "198.51.100.0/24"))
WITH_CERT = replace(SECRETS, certs={**SECRETS.certs, SCRAPE_CERT: KeyPair("CERT\n", "KEY\n")})


def file_text(manifest: Manifest, path: str) -> str:
    (content,) = (f.content for f in manifest.files if f.path == path)
    return (content or b"").decode()


def settings(**cluster: Any) -> dict[str, Any]:
    manifest = metrics_manifest(replace(CLUSTER, **cluster), CLUSTER.host("all1"), ADDRESSES["all1"], WITH_CERT, AGENTS)
    return dict(json.loads(file_text(manifest, "/etc/nexus/metrics.json")))


def test_scrape_endpoint_is_disabled_without_metrics_from() -> None:
    """The agent has only a Unix socket, the host has no certificate, and no firewall opens the port."""
    manifest = metrics_manifest(CLUSTER, CLUSTER.host("w1"), ADDRESSES["w1"], SECRETS, AGENTS)
    assert "scrape" not in settings()
    assert not [f.path for f in manifest.files if "pem" in f.path]
    for ufw in (True, False):
        rules = firewall_manifest(firewall_view(CLUSTER, CLUSTER.host("w1"), (), (22,), ufw))
        assert str(METRICS_PORT) not in file_text(rules, FIREWALL_UFW_FILE if ufw else FIREWALL_RULES_FILE)


def test_host_stores_only_digest_of_scrape_token() -> None:
    """A compromised host must not be able to scrape the others."""
    token = scrape_token(WITH_CERT)
    manifest = metrics_manifest(SCRAPED_CLUSTER, SCRAPED_CLUSTER.host("w1"), ADDRESSES["w1"], WITH_CERT, AGENTS)
    assert not [f.path for f in manifest.files if token.encode() in (f.content or b"")]
    scrape = settings(metrics_from=SCRAPED_CLUSTER.metrics_from)["scrape"]
    assert (scrape["token_sha256"], scrape["from"]) == (
        sha256(token.encode()).hexdigest(),
        list(SCRAPED_CLUSTER.metrics_from),
    )
    assert {f.mode for f in manifest.files if f.is_secret} == {"0600"}


def test_metrics_port_is_open_only_to_metrics_from() -> None:
    """Covers nftables, ufw and coexistence rules."""
    others = (UnmanagedChain("iptables", "INPUT"), UnmanagedChain("nft", "inet mine input"))
    view = firewall_view(
        SCRAPED_CLUSTER, SCRAPED_CLUSTER.host("w1"), cluster_addresses(ADDRESSES.values()), (22,), False, others
    )
    rules = firewall_manifest(view)
    nft = "ip saddr { 198.51.100.0/24, 203.0.113.7 } tcp dport 8303 accept"
    assert [line.strip() for line in file_text(rules, FIREWALL_RULES_FILE).splitlines() if "8303" in line] == [nft]
    assert [line for line in file_text(rules, FIREWALL_COEXIST_FILE).splitlines() if "8303" in line] == [
        "iptables -A nexus-ops -s 198.51.100.0/24 -p tcp --dport 8303 -j ACCEPT",
        "iptables -A nexus-ops -s 203.0.113.7 -p tcp --dport 8303 -j ACCEPT",
        f"nft {nft}",
    ]
    ufw = file_text(firewall_manifest(replace(view, ufw=True, others=())), FIREWALL_UFW_FILE)
    assert "proto tcp from 203.0.113.7 to any port 8303\n" in ufw


def test_scrape_certificate_exists_only_with_metrics_from() -> None:
    """The scrape token differs between certificate authorities."""
    secrets = add_missing_secrets(_generate_secrets("prod"), SCRAPED_CLUSTER)
    assert secrets.certs[SCRAPE_CERT].names == ("nexus-metrics",)
    assert SCRAPE_CERT not in add_missing_secrets(secrets, CLUSTER).certs
    assert add_missing_secrets(add_missing_secrets(secrets, CLUSTER), SCRAPED_CLUSTER) == secrets
    assert scrape_token(secrets) != scrape_token(_generate_secrets("prod"))


def test_prometheus_config_lists_all_hosts_and_credentials() -> None:
    """Each target is the host's advertised address, labelled with its name."""
    files = render_scrape_files(
        SCRAPED_CLUSTER, WITH_CERT, {name: a.advertise for name, a in ADDRESSES.items()}, "/etc/prometheus/nexus"
    )
    (job,) = yaml.safe_load(files["prometheus.yml"])["scrape_configs"]
    assert job["static_configs"][0] == {"targets": ["203.0.113.1:8303"], "labels": {"host": "m1"}}
    assert len(job["static_configs"]) == len(SCRAPED_CLUSTER.hosts)
    assert {job["authorization"]["credentials_file"], job["tls_config"]["ca_file"]} == files.keys() - {"prometheus.yml"}


@pytest.mark.parametrize(
    ("value", "message"), [("['2001:db8::/32']", "is IPv6"), ("[]", "is not a list"), ("[prom]", "is not a network")]
)
def test_invalid_metrics_from_is_rejected(value: str, message: str) -> None:
    with pytest.raises(InputError, match=rf"metrics_from.*{message}"):
        parse_inventory(
            f"cluster: prod\nmetrics_from: {value}\nhosts:\n  m1: {{ssh: 192.0.2.1, roles: [manager]}}\n",
            Path("/ops/hosts.yml"),
            state_root=Path("/ops/.nexus"),
            home=Path("/root"),
        )
