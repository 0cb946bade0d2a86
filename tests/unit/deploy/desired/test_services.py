"""Tests for the distribution of service secrets and files to workers. Consul gets only keyed digests."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.secrets import Secrets, ServiceSecret, ServiceSecrets
from fabfile.config.model.service import Services, desired_services
from fabfile.config.services import parser
from fabfile.deploy.desired.services import (
    SECRET_VALUES_FILE,
    SECRETS_SERIAL_FILE,
    check_secrets_current,
    service_files_in,
    with_current_service_files,
    with_secret_digests,
)
from fabfile.deploy.plan.diff import describe_host_plan, diff_host
from fabfile.facts.manifest import Manifest
from nexus_agents.protocol.codec import encode
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, CONTEXT, SECRETS, desired_manifest, facts_for

PEM = "-----BEGIN\nHUSH-KEY\n"


def vault(key: str = "ab", **values: str) -> Secrets:
    entries = {name: ServiceSecret(value, 1, n) for n, (name, value) in enumerate(values.items(), 1)}
    return replace(SECRETS, services=ServiceSecrets(key * 32, len(entries), entries))


def parse(content: bytes = b"greeting = hello\n") -> Services:
    entries: dict[str, Any] = {
        "web": {"command": ["run"], "secrets": {"PGPASSWORD": "DB"}, "secret_files": ["PEM"], "labels": {"zone": "b"}},
        "conf": {"command": ["run"], "files": ["conf/a.conf:/etc/a.conf"]},
        "plain": {"command": ["run"]},
    }
    return parser.parse_services(json.dumps({"services": entries}), Path("/ops/services.yml"), lambda _: content)


def manifest(host: str, services: Services, secrets: Secrets) -> Manifest:
    return desired_manifest(host, context=replace(CONTEXT, secrets=secrets, services=with_secret_digests(services, secrets)))


def values_on(host: str, services: Services, secrets: Secrets) -> Any:
    [file] = [f for f in manifest(host, services, secrets).files if f.path == SECRET_VALUES_FILE]
    assert (file.mode, file.owner, file.is_secret) == ("0600", "root", True)
    return json.loads(file.content or b"")


def test_worker_gets_only_secrets_of_services_it_may_run() -> None:
    """Only w1 is in zone b. Every worker gets the file of `conf`, and other hosts get nothing."""
    secrets = vault(DB="hunter2", PEM=PEM, OTHER="x")
    values = values_on("w1", parse(), secrets)
    digest = with_secret_digests(parse(), secrets).service("web").secrets_digest
    assert values["services"] == {
        "web": {"digest": digest, "variables": {"PGPASSWORD": "hunter2"}, "files": {"DB": "hunter2", "PEM": PEM}}
    }
    paths = {
        host: [f.path for f in service_files_in(manifest(host, parse(), secrets))] for host in ("w1", "mw1", "m1", "lb1")
    }
    conf = "/etc/nexus/services/files/conf.conf+a.conf"
    assert paths == {"w1": [SECRET_VALUES_FILE, SECRETS_SERIAL_FILE, conf], "mw1": [conf], "m1": [], "lb1": []}
    modes = {f.path: f.mode for f in manifest("w1", parse(), secrets).directories}
    assert modes["/etc/nexus/services"] == modes["/etc/nexus/services/files"] == "0700"


def test_consul_gets_only_keyed_digests_of_secrets() -> None:
    """The digest depends on the key, and is stable for the same key and values so that no service restarts."""
    services, secrets = parse(), vault(DB="hunter2", PEM=PEM)
    published = desired_services(with_secret_digests(services, secrets))
    assert "hunter2" not in encode(published).decode()
    assert "HUSH" not in encode(published).decode()
    same_key = with_secret_digests(services, replace(secrets, serial=9))
    assert desired_services(same_key) == published
    other_key = with_secret_digests(services, vault(key="cd", DB="hunter2", PEM=PEM))
    assert other_key.service("web").secrets_digest != same_key.service("web").secrets_digest
    assert same_key.service("plain") == services.service("plain")


def test_changed_secret_changes_revision_only_of_its_users() -> None:
    services = parse()
    old, new = (with_secret_digests(services, vault(DB=value, PEM=PEM)) for value in ("one", "two"))
    assert [s.name for s in old if s.revision != new.service(s.name).revision] == ["web"]


def test_services_sharing_a_secret_have_different_digests() -> None:
    """Equal digests would reveal which services share a password."""
    text = json.dumps({"services": {n: {"command": ["run"], "secrets": ["DB"]} for n in ("a", "b")}})
    services = with_secret_digests(parser.parse_services(text, Path("services.yml")), vault(DB="x"))
    assert services.service("a").secrets_digest != services.service("b").secrets_digest


def test_unset_secret_is_rejected() -> None:
    with pytest.raises(InputError, match="the secret PEM is not set"):
        with_secret_digests(parse(), vault(DB="x"))


def test_plan_shows_file_diff_but_hides_secret_diff() -> None:
    before = manifest("w1", parse(), vault(DB="hunter1", PEM=PEM))
    after = manifest("w1", parse(b"greeting = bye\n"), vault(DB="hunter2", PEM=PEM))
    lines = list(describe_host_plan(diff_host("w1", after, facts_for(before))))
    assert "~ /etc/nexus/services/files/conf.conf+a.conf (0600 root:root)" in lines
    assert {"    -greeting = hello", "    +greeting = bye"} <= set(lines)
    assert lines[lines.index(f"~ {SECRET_VALUES_FILE} (0600 root:root)") + 1] == "    (secret, not shown)"
    assert "hunter" not in "\n".join(lines)


def test_worker_keeps_service_files_without_services_yml() -> None:
    """Its services keep running too."""
    deployed = manifest("w1", parse(), vault(DB="x", PEM=PEM))
    existing = {"w1": service_files_in(deployed)}
    assert (
        desired_manifest("w1", context=replace(CONTEXT, existing_service_files=existing)).serialize() == deployed.serialize()
    )
    without_services = desired_manifest(
        "w1",
        context=replace(CONTEXT, existing_service_files=existing, services=parser.parse_services("services: {}", Path("s"))),
    )
    assert service_files_in(without_services) == ()


def test_host_rollback_keeps_current_service_files() -> None:
    """A host rollback changes no service, so instances still need the files of their current version."""
    old, new = (manifest("w1", parse(), vault(DB=value, PEM=PEM)) for value in ("one", "two"))
    assert service_files_in(with_current_service_files(old, new)) == service_files_in(new)
    assert service_files_in(with_current_service_files(desired_manifest("w1"), new)) == service_files_in(new)
    assert {f.path for f in new.directories} == {
        f.path for f in with_current_service_files(desired_manifest("w1"), new).directories
    }
    assert with_current_service_files(old, old) is old


def test_outdated_vault_is_refused() -> None:
    """A second operator must not restore a password that the first has changed."""
    newer = vault(A="1", DB="x", PEM=PEM)
    facts = {"w1": facts_for(manifest("w1", parse(), newer)), "m1": facts_for(desired_manifest("m1"))}
    check_secrets_current(CLUSTER, facts, newer)
    for outdated in (vault(DB="x"), SECRETS, None):
        with refused(Refusal.SERVICE_SECRETS_OUTDATED, naming="w1"):
            check_secrets_current(CLUSTER, facts, outdated)
