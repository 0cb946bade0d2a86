"""Tests for `dns` and `public` in hosts.yml."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.inventory.dns import read_dns_secret
from fabfile.config.inventory.registries import inventory_uses_of_secret
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets
from fabfile.operations.hosts.replace import inventory_edits
from fabfile.session.workspace.hosts_file import parse_hosts_text, set_host_addresses
from tests.support.samples.cluster import SECRETS

SERVER = {"server": "ns.example.org", "key": "nexus", "secret": "${secret:KEY}"}
RFC2136 = {"rfc2136": SERVER, "zones": ["Example.org."]}
CLOUDFLARE = {"cloudflare": {"token": "${secret:KEY}"}, "zones": ["example.org"]}
HOOK = {"hook": {"command": ["/bin/true"]}}


def parse(dns: Any, **host: Any) -> Cluster:
    hosts = {"m1": {"ssh": "192.0.2.1", "roles": ["manager", "loadbalancer"], **host}}
    return parse_hosts_text(json.dumps({"cluster": "c", "hosts": hosts, "dns": dns}), Path("/ops/hosts.yml"))


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (RFC2136, {"server": "ns.example.org", "port": 53, "zones": ("example.org",), "ttl": 30}),
        ({**RFC2136, "rfc2136": {**SERVER, "server": "[2001:db8::1]:5353"}}, {"server": "2001:db8::1", "port": 5353}),
        ({**RFC2136, "adopt": ["*.Example.org"], "ttl": "1m"}, {"adopt": ("*.example.org",), "ttl": 60}),
        ({**RFC2136, "adopt_from": "c-0123456789ab/7"}, {"adopt_from": "c-0123456789ab/7"}),
        (CLOUDFLARE, {"ttl": 60, "secret": "${secret:KEY}"}),
        (HOOK, {"command": ("/bin/true",), "zones": (), "secret": ""}),
    ],
)
def test_settings_are_normalized(value: Any, expected: dict[str, Any]) -> None:
    settings = parse(value).dns
    assert {name: getattr(settings, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("value", "path"),
    [
        ({}, "dns"),
        (True, "dns"),
        (None, "dns"),
        ({**RFC2136, **HOOK}, "dns"),
        ({"rfc2136": SERVER}, "dns"),
        ({**RFC2136, "zones": "example.org", "adopt": ["example.org"]}, "dns.zones"),
        ({**RFC2136, "adopt": ["badexample.org"]}, "dns.adopt"),
        ({**HOOK, "adopt": ["example.org"]}, "dns.adopt"),
        ({**RFC2136, "adopt_from": "prod"}, "dns.adopt_from"),
        ({**HOOK, "adopt_from": "c-0123456789ab/7"}, "dns.adopt_from"),
        ({**CLOUDFLARE, "ttl": 30}, "dns.ttl"),
        ({**CLOUDFLARE, "ttl": "soon"}, "dns.ttl"),
        ({**CLOUDFLARE, "ttl": None}, "dns.ttl"),
        ({**CLOUDFLARE, "cloudflare": {"token": "s3cr3t"}}, "dns.cloudflare.token"),
        ({**RFC2136, "rfc2136": {**SERVER, "server": "ns:70000"}}, "dns.rfc2136.server"),
        ({**RFC2136, "rfc2136": {**SERVER, "algorithm": "hmac-md5"}}, "dns.rfc2136.algorithm"),
        ({**RFC2136, "rfc2136": {**SERVER, "key": "s3cr3t+/="}}, "dns.rfc2136.key"),
        ({"hook": {"command": ["/root/move-ip"]}}, "dns.hook.command"),
        ({"hook": {"command": ["./move-ip"]}}, "dns.hook.command"),
        ({"hook": {"command": ["curl", "${secret:KEY}"]}}, "dns.hook.command"),
    ],
)
def test_error_names_the_key(value: Any, path: str) -> None:
    with pytest.raises(InputError) as raised:
        parse(value)
    [problem] = raised.value.problems
    assert problem.startswith(f"hosts.yml:1: {path}: ")
    assert "s3cr3t" not in problem


@pytest.mark.parametrize("value", [[], "127.0.0.1", "lb.example.org", ["192.0.2.1", 5]])
def test_public_must_be_addresses(value: Any) -> None:
    with pytest.raises(InputError, match=r"hosts\.m1\.public"):
        parse(HOOK, public=value)


@pytest.mark.parametrize("provider", [RFC2136, CLOUDFLARE])
def test_credential_must_be_set_and_well_formed(provider: Any) -> None:
    def read(**values: str) -> str:
        stored = {name: ServiceSecret(value, 1, 1) for name, value in values.items()}
        return read_dns_secret(parse(provider), replace(SECRETS, services=ServiceSecrets("key", 1, stored)))

    assert read(KEY="c2VjcmV0\n") == "c2VjcmV0"
    assert inventory_uses_of_secret(parse(provider), "KEY") == ("dns",)
    for values in ({}, {"KEY": 'key "nexus" { secret "c2VjcmV0"; };'}):
        with pytest.raises(InputError) as raised:
            read(**values)
        assert "c2VjcmV0" not in str(raised.value)


@pytest.mark.parametrize("old", [" 192.0.2.8", " [192.0.2.8, '2001:db8::8']", "\n    - 192.0.2.8"])
def test_replacement_does_not_inherit_the_public_address(old: str, tmp_path: Path) -> None:
    file = tmp_path / "hosts.yml"
    file.write_text(f"cluster: c\nhosts:\n  m1:\n    ssh: 192.0.2.1\n    public:{old}\n    roles: [manager]\n")
    cluster, public = parse_hosts_text(file.read_text(), file), ("192.0.2.9", "2001:db8::9")
    with pytest.raises(InputError, match="--public"):
        inventory_edits(cluster, cluster.host("m1"), {"ssh": "192.0.2.2"})
    set_host_addresses(file, "m1", inventory_edits(cluster, cluster.host("m1"), {"ssh": "192.0.2.2", "public": public}))
    assert parse_hosts_text(file.read_text(), file).host("m1").public == public
