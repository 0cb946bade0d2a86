"""Golden-file tests for a host's desired state, by roles, Consul version and architecture.

tests/golden/hosts has a list of files for each mix of roles, and each distinct content once, in `files`.
`NEXUS_GOLDEN=write` regenerates them. Review the diff like any other change.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import get_args

import pytest

from fabfile.common.templates import quote_hcl, render_template
from fabfile.config.model.cluster import Arch
from fabfile.session.facts.manifest import Manifest, parse_manifest
from fabfile.session.facts.paths import MANAGED_PATHS, MANAGED_UNITS
from tests.support.golden import GOLDEN_DIR, assert_golden_directory
from tests.support.samples.cluster import CLUSTER, CONTEXT, VERSIONS, desired_manifest

MIXES = {"all-roles": "all1", "manager": "m1", "worker": "w1", "loadbalancer": "lb1", "manager-worker": "mw1"}
SINCE_1_9 = ("ui_config", "grpc_tls", "tls", "request_limits", "peering")


def sections(manifest: Manifest) -> str:
    """Join all files, each under a header with its path and permissions. A binary is shown by its origin."""
    parts = []
    for file in manifest.files:
        body = file.content.decode() if file.content is not None else f"(binary, {file.note})\n"
        parts.append(f"===== {file.path} {file.mode} {file.owner}:{file.group}\n{body}")
    return "".join(parts)


def golden_files() -> dict[str, str]:
    """Return the text of each golden file, by relative path. A variant is named after the first host that has it."""
    names: dict[str, str] = {}  # by content
    lists = {}
    for mix, host in MIXES.items():
        versions_by_line: dict[str, list[str]] = {}
        for version in reversed(VERSIONS):
            for file in desired_manifest(host, version).files:
                source = f"(binary, {file.note})"
                if file.content is not None:
                    base = f"files/{file.path.rpartition('/')[2]}"
                    candidates = (f"{base}.txt", f"{base}.{mix}.txt", f"{base}.{mix}-{version}.txt")
                    text = file.content.decode()
                    source = names[text] = names.get(text) or next(n for n in candidates if n not in names.values())
                line = f"{file.path} {file.mode} {file.owner}:{file.group} {source}"
                versions_by_line.setdefault(line, []).append(version)
        lists[f"{mix}.txt"] = "".join(
            f"{line}\n" if len(versions) == len(VERSIONS) else f"{line} (Consul {', '.join(versions)})\n"
            for line, versions in versions_by_line.items()
        )
    manifests = {f"manifest-{arch}.tsv": desired_manifest("all1", arch=arch).serialize() for arch in get_args(Arch)}
    return {name: text for text, name in names.items()} | lists | manifests


def test_rendered_files_and_manifests_match_golden_files() -> None:
    assert_golden_directory(GOLDEN_DIR / "hosts", golden_files())


def test_architectures_differ_only_in_binaries() -> None:
    manifests = {arch: desired_manifest("all1", arch=arch) for arch in get_args(Arch)}
    assert len({sections(m) for m in manifests.values()}) == 1
    assert len({m.id for m in manifests.values()}) == len(get_args(Arch))


@pytest.mark.parametrize("name", MIXES.values())
def test_label_order_does_not_change_manifest(name: str) -> None:
    hosts = tuple(replace(h, labels=dict(reversed(h.labels.items()))) for h in CLUSTER.hosts)
    other = replace(CONTEXT, cluster=replace(CLUSTER, hosts=hosts))
    first, second = desired_manifest(name), desired_manifest(name, context=other)
    assert first == second
    assert (first.serialize(), first.id) == (second.serialize(), second.id)


def test_changed_input_changes_manifest_id() -> None:
    base = desired_manifest("m1").id
    hosts = tuple(replace(h, port=2222) if h.name == "m1" else h for h in CLUSTER.hosts)
    ids = {
        base,
        desired_manifest("m1", "1.17.0").id,
        desired_manifest("m1", arch="arm64").id,
        desired_manifest("m1", context=replace(CONTEXT, cluster=replace(CLUSTER, hosts=hosts))).id,
        desired_manifest("m1", context=replace(CONTEXT, cluster_id="fedcba9876543210")).id,
    }
    assert len(ids) == 5


@pytest.mark.parametrize("name", MIXES.values())
def test_consul_1_8_config_has_no_newer_keys(name: str) -> None:
    """Consul does not start with an unknown key."""
    [config] = [f for f in desired_manifest(name, "1.8.7").files if f.path.endswith("consul.hcl")]
    keys = set(re.findall(r"^\s*(\w+)\s*(?:=|\{)", (config.content or b"").decode(), re.MULTILINE))
    assert "node_name" in keys
    assert not keys & set(SINCE_1_9)


@pytest.mark.parametrize("name", MIXES.values())
@pytest.mark.parametrize("version", VERSIONS)
def test_manifest_survives_serialization_round_trip(name: str, version: str) -> None:
    """A rollback reads its desired state from the stored manifest."""
    manifest = desired_manifest(name, version)
    contents = {f"/var/lib/nexus/store/{f.sha256}": f.content for f in manifest.files if f.content is not None}
    parsed = parse_manifest(manifest.serialize().splitlines(), contents)
    assert (parsed.serialize(), parsed.id) == (manifest.serialize(), manifest.id)
    assert [f.content for f in parsed.files] == [f.content for f in manifest.files]


@pytest.mark.parametrize("name", MIXES.values())
def test_every_managed_path_and_unit_is_probed(name: str) -> None:
    manifest = desired_manifest(name)
    assert {f.path for f in manifest.files} <= set(MANAGED_PATHS)
    assert {u.name for u in manifest.units} <= set(MANAGED_UNITS)


def test_every_host_joins_all_managers_by_mesh_address() -> None:
    managers = tuple(CONTEXT.addresses[h.name].mesh for h in CLUSTER.hosts_with_role("manager"))
    for host in CLUSTER.hosts:
        (config,) = (f.content for f in desired_manifest(host.name).files if f.path == "/etc/consul.d/consul.hcl")
        assert f"retry_join     = {json.dumps(managers)}" in (config or b"").decode()
        assert managers == ("10.77.1.1", "10.77.4.1", "10.77.5.1")


@pytest.mark.parametrize("text", ['a"b', "a\\b", "${env}", "%{if}", "line\nbreak", "é"])
def test_quote_hcl_escapes_special_characters(text: str) -> None:
    quoted = quote_hcl(text)
    assert quoted[0] == quoted[-1] == '"'
    assert "\n" not in quoted
    assert not re.search(r"(?<![$%])[$%]\{", quoted)


def test_undefined_template_variable_is_an_error() -> None:
    view: Mapping[str, object] = {}
    with pytest.raises(Exception, match=r"undefined|no attribute"):
        render_template("consul/consul.hcl.j2", view)
