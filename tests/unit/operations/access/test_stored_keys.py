"""The deploy keys in the managers' state."""

from __future__ import annotations

import json
from dataclasses import replace

from fabfile.session.facts.cluster_format import CLUSTER_FORMAT
from fabfile.session.state.cache import parse_state, serialize_state
from fabfile.session.state.model import ClusterState
from fabfile.session.workspace.vault.store import Vault
from tests.support.samples.cluster import CLUSTER


def test_state_has_a_newer_format_only_while_it_has_keys(tmp_path):
    """0.7.0 refuses a newer format. It would write its own back without the keys."""
    state = ClusterState(cluster="c", cluster_id="a" * 16, managers=("m1",), secrets=Vault(tmp_path / "c").ensure(CLUSTER))
    records = {"access.json": {"ci": {"name": "ci", "app": "shop", "public_key": "ssh-ed25519 AAAA"}}}
    stored = [serialize_state(each.as_version("b" * 16)) for each in (state, replace(state, records=records))]
    assert [json.loads(content)["format"] > CLUSTER_FORMAT for content in stored] == [False, True]
    assert [[*parse_state(content, "m1").deploy_keys] for content in stored] == [[], ["ci"]]
