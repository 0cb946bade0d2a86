"""Doctor's test of the mesh: which links are tested, what is reported, and the matrix."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.observe.doctor import collect
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.observe.doctor.model import AutoFix
from fabfile.observe.doctor.views import render_link_matrix
from fabfile.session.facts.manifest import File, Manifest
from fabfile.session.facts.paths import MESH_UNIT, NETWORK_SCRIPT
from fabfile.session.network.links import Link
from fabfile.session.network.sampling import sample_links
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol.call_messages import LinkState
from tests.support.samples.cluster import active, bare_facts
from tests.support.samples.diagnostics import CLUSTER, FACTS, MESH_KEYS, UNITS, make_diagnostics, with_identity, with_peers


def links(*down: str, names: Any = MESH_KEYS) -> tuple[Link, ...]:
    """Return all links. Those that include every host in `down` have no handshake."""
    return tuple(
        Link(a, b, LinkState.NO_HANDSHAKE) if down and {a, b} >= {*down} else Link(a, b, LinkState.UP, "", 0.0014)
        for a, b in permutations(names, 2)
    )


def test_large_cluster_tests_a_bounded_sample_that_covers_every_host() -> None:
    assert sample_links(["a", "b", "c"], ["a", "gone"]) == {"a": {"b", "c"}, "b": {"a", "c"}, "c": {"a", "b"}}
    names = [f"h{n}" for n in range(1000)]
    sample = sample_links(names, names[:3])
    assert max(map(len, sample.values())) == 11
    assert set().union(*sample.values()) == set(names)
    assert sample["h500"] >= set(names[:3])


def test_only_reachable_hosts_with_the_mesh_are_tested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, measure = replace(CLUSTER, state=tmp_path), Mock(return_value=([], []))
    monkeypatch.setattr(collect, "measure_links", measure)
    nodes = Vault(tmp_path).ensure(cluster).mesh
    collect._test_links(Mock(cluster=cluster), {"m1": FACTS, "w1": FACTS, "w2": bare_facts()}, nodes)
    assert measure.call_args.args[1:3] == ({"m1": {"w1"}, "w1": {"m1"}}, {"m1": "10.77.1.1", "w1": "10.77.4.1"})


def test_keys_of_an_outdated_vault_are_not_compared(tmp_path: Path) -> None:
    secrets = Vault(tmp_path).ensure(CLUSTER)
    assert collect._current_mesh_keys(secrets, {"m1": with_identity(secrets=secrets.serial)}).keys() == MESH_KEYS.keys()
    assert collect._current_mesh_keys(secrets, {"m1": with_identity(secrets=secrets.serial + 1)}) == {}


def test_isolated_host_is_one_finding_with_an_unquoted_hint() -> None:
    [finding] = diagnose(make_diagnostics(links=links("w2"))).findings
    assert (finding.check, finding.hosts) == ("mesh link", ("w2",))
    [step] = finding.fix_steps
    assert step.startswith("open UDP port 8302")


def test_host_that_missed_an_addition_is_told_to_deploy_not_to_open_a_port() -> None:
    facts = with_peers({name: key for name, key in MESH_KEYS.items() if name != "w2"})
    [finding] = diagnose(make_diagnostics(facts={"w1": facts}, mesh_keys=MESH_KEYS, links=links("w1", "w2"))).findings
    assert (finding.check, finding.hosts, finding.fix_steps) == ("mesh peers", ("w1",), ("inv deploy --hosts all",))


def test_current_peer_list_is_not_reported() -> None:
    assert diagnose(make_diagnostics(facts={"w1": with_peers(MESH_KEYS)}, mesh_keys=MESH_KEYS, links=links())).findings == ()


def test_stopped_mesh_is_one_fixable_finding() -> None:
    facts = replace(FACTS, units=UNITS | {MESH_UNIT: replace(active(), active="inactive")})
    [finding] = diagnose(make_diagnostics(facts={"w1": facts}, links=links("w1"))).findings
    assert finding.auto_fix == AutoFix("start", MESH_UNIT)


def test_host_with_only_the_network_is_undeployed_and_its_links_are_reported() -> None:
    facts = bare_facts(current="g1", manifest=Manifest(files=(File(NETWORK_SCRIPT, "a1"),)), units={MESH_UNIT: active()})
    findings = diagnose(make_diagnostics(facts={"w2": facts}, links=links("w2"))).findings
    assert [finding.check for finding in findings] == ["deployed", "mesh link"]


def test_links_are_in_the_json() -> None:
    first = diagnose(make_diagnostics(links=links())).json()["links"][0]
    assert first == {"source": "m1", "target": "m2", "state": "up", "endpoint": "", "round_trip_ms": 1.4}


def test_matrix_has_a_row_and_a_column_for_each_host() -> None:
    assert render_link_matrix(links("a", "c", names="abc"), 79)[1:] == [
        "         a       b       c",
        "a        -     1.4    down",
        "b      1.4       -     1.4",
        "c     down     1.4       -",
    ]


def test_matrix_of_seven_hosts_fits_80_columns_with_any_names() -> None:
    lines = render_link_matrix(links(names=[f"{'long-name-' * 5}{n}" for n in range(7)]), 79)
    assert len(lines) == 9
    assert max(map(len, lines)) <= 79


def test_matrix_that_does_not_fit_is_summarized() -> None:
    [line] = render_link_matrix(links("h0", names=[f"h{n}" for n in range(20)]), 79)
    assert "342 of 380" in line
