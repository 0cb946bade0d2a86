"""Tests for the Consul node IDs of existing, wiped and new hosts."""

from __future__ import annotations

import uuid

import pytest

from fabfile.session.facts.identity import derive_node_id, existing_node_ids
from fabfile.session.facts.model import Facts, FileFact
from fabfile.session.facts.paths import CONSUL_CONFIG_FILE, MANAGED_PATHS, NODE_ID_FILE
from tests.support.samples.cluster import CONTEXT, bare_facts, desired_manifest, facts_for

OLD, OTHER = str(uuid.UUID(int=1)), str(uuid.UUID(int=2))


def host_facts(id_file: str | None = None, config_line: str | None = None) -> Facts:
    """Return facts with this content in Consul's node-id file and this line in its configuration."""
    texts = {
        NODE_ID_FILE: id_file,
        CONSUL_CONFIG_FILE: None if config_line is None else f'node_name = "w1"\n{config_line}\n',
    }
    files = {p: FileFact("s", "0600", "consul", "consul", len(t), t.encode()) for p, t in texts.items() if t is not None}
    return bare_facts(files=files)


def test_node_id_is_uuid_derived_from_cluster_and_host_name() -> None:
    node_id = derive_node_id("0123", "m1")
    assert node_id == derive_node_id("0123", "m1") == str(uuid.UUID(node_id))
    assert len({node_id, derive_node_id("0123", "m2"), derive_node_id("4567", "m1")}) == 3


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (host_facts(), None),
        (host_facts(id_file=f"{OLD.upper()}\n"), OLD),
        (host_facts(config_line=f'node_id    = "{OLD}"'), OLD),
        (host_facts(id_file=OLD, config_line=f'node_id = "{OTHER}"'), OLD),
        (host_facts(id_file="nonsense"), None),
        (host_facts(id_file="", config_line=f'node_id = "{OLD}"'), OLD),
        (host_facts(config_line='node_id = "nonsense"'), None),
        (host_facts(config_line=f'# node_id = "{OLD}"'), None),
    ],
)
def test_existing_id_comes_from_node_id_file_or_else_config(facts: Facts, expected: str | None) -> None:
    assert existing_node_ids({"w1": facts}) == ({} if expected is None else {"w1": expected})


def test_id_shared_by_two_hosts_is_discarded() -> None:
    """Clones of one machine must get their own IDs."""
    assert existing_node_ids({"w1": host_facts(OLD), "w2": host_facts(OLD), "w3": host_facts(OTHER)}) == {"w3": OTHER}


def test_deployed_host_keeps_id_after_data_directory_is_wiped() -> None:
    """A deploy also writes the ID to Consul's configuration."""
    for name in ("m1", "w1"):
        facts = facts_for(desired_manifest(name))
        assert existing_node_ids({name: facts}) == {name: derive_node_id(CONTEXT.cluster_id, name)}


def test_probe_reads_node_id_and_config_files() -> None:
    """Otherwise the existing IDs would be unknown, and a deploy would change them."""
    assert NODE_ID_FILE in MANAGED_PATHS
    assert CONSUL_CONFIG_FILE in MANAGED_PATHS
