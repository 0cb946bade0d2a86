"""The fault catalog: complete entries, agreement with the fault script, and argument validation."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.chaos.faults.catalog import (
    GAMEDAY_FAULTS,
    MAX_TTL,
    affected_unit,
    get_fault,
    required_role,
    resolve_arguments,
    script_arguments,
)
from fabfile.chaos.faults.guarantees import GUARANTEES
from fabfile.chaos.faults.model import Fault, FaultArgument
from fabfile.chaos.runner import drivers
from fabfile.common.errors import InputError
from fabfile.common.resources import SCRIPTS_DIR
from fabfile.common.scripts import load_shell_script
from fabfile.session.facts.model import LeftoverFault

# Fault name -> text of the shell file whose header line `# faults: NAME ARG...; NAME ARG...` lists it.
SCRIPT_BY_FAULT = {
    entry.split()[0]: path.read_text()
    for path in (SCRIPTS_DIR / "fault").rglob("*.sh")
    for line in path.read_text().splitlines()
    if line.startswith("# faults: ")
    for entry in line.removeprefix("# faults: ").split(";")
}
FAULT_PARAMS = [pytest.param(fault, id=name) for name, fault in GAMEDAY_FAULTS.items()]
REQUIRED_FAULTS = {
    "kill-service",
    "hang-service",
    "kill-agent",
    "kill-consul",
    "kill-primary",
    "freeze-primary",
    "stop-host",
    "partition",
    "packet-loss",
    "latency",
    "fill-disk",
    "burn-cpu",
    "eat-memory",
    "skew-clock",
    "stop-docker",
}


def test_catalog_contains_required_faults() -> None:
    assert GAMEDAY_FAULTS.keys() >= REQUIRED_FAULTS


@pytest.mark.parametrize("fault", FAULT_PARAMS)
def test_every_fault_has_valid_name_descriptions_and_guarantee(fault: Fault) -> None:
    assert re.fullmatch(r"[a-z]+(-[a-z]+)*", fault.name)
    for line in (fault.description, fault.measures, *(a.description for a in fault.arguments)):
        assert 0 < len(line) <= 120
        assert "\n" not in line
    assert fault.description.endswith(".")
    assert fault.measures.endswith(".")
    assert GUARANTEES[fault.guarantee_key()].text


@pytest.mark.parametrize("fault", FAULT_PARAMS)
def test_default_arguments_and_target_are_valid(fault: Fault) -> None:
    assert list(resolve_arguments(fault, {})) == [a.name for a in fault.arguments]
    assert fault.default_target.partition(":")[0] in fault.target_kinds


@pytest.mark.parametrize("fault", FAULT_PARAMS)
def test_ttl_is_at_least_twice_the_recovery_limit_or_hold(fault: Fault) -> None:
    """Otherwise the host's automatic undo could be mistaken for a recovery."""
    recovery_limit = GUARANTEES[fault.guarantee_key()].recover_s
    assert recovery_limit is not None
    assert (fault.hold if fault.recovery == "steady_after" else recovery_limit) * 2 <= fault.ttl <= MAX_TTL


@pytest.mark.parametrize("fault", FAULT_PARAMS)
def test_recovery_and_detection_settings_are_consistent(fault: Fault) -> None:
    assert not fault.recovers_in_place or (fault.recovery != "steady_elsewhere" and fault.losses)
    assert fault.unit is not None or fault.detection != "unit_restarted"


def test_script_and_catalog_have_same_faults_and_max_ttl() -> None:
    assert SCRIPT_BY_FAULT.keys() == GAMEDAY_FAULTS.keys()
    assert load_shell_script("fault").count("# faults: ") == len(set(SCRIPT_BY_FAULT.values()))
    assert f'require_range seconds "$ttl" 1 {MAX_TTL}' in load_shell_script("fault")


@pytest.mark.parametrize("fault", FAULT_PARAMS)
def test_script_has_same_argument_choices_and_ranges(fault: Fault) -> None:
    """Neither side may accept a value that the other rejects."""
    code = SCRIPT_BY_FAULT[fault.name]
    for argument in fault.arguments:
        assert all(re.search(rf"[ |(']{re.escape(c)}[ |)'\n]", code) for c in argument.choices)
        if argument.low is not None:
            assert re.search(rf"require_range .*{argument.name}.* {max(argument.low, 1)} {argument.high}\b", code)


def test_unknown_fault_suggests_closest_name() -> None:
    with pytest.raises(InputError, match="did you mean kill-service"):
        get_fault("kill-servce")
    assert get_fault("kill-service").name == "kill-service"


def test_all_invalid_arguments_are_reported_together() -> None:
    with pytest.raises(InputError) as raised:
        resolve_arguments(GAMEDAY_FAULTS["partition"], {"mdoe": "both", "mode": "up"})
    assert raised.value.problems == (
        "mdoe: unknown argument for partition; did you mean mode?",
        "mode: up is not one of both, in, out, udp",
    )
    with pytest.raises(InputError, match="unknown argument for kill-consul; it takes no arguments"):
        resolve_arguments(GAMEDAY_FAULTS["kill-consul"], {"x": "1"})


@pytest.mark.parametrize(
    ("name", "argument", "valid", "invalid"),
    [
        ("packet-loss", "percent", ["1", "100"], ["0", "101", "-1", "1.5", "07", "1e2", "", "٣", "1 "]),
        ("burn-cpu", "cores", ["all", "1", "256"], ["0", "257", "ALL"]),
        ("skew-clock", "seconds", ["60", "-60", "86400", "-86400"], ["0", "-0", "86401", "+60", "--6"]),
        ("stop-host", "mode", ["power-off", "reboot"], ["1", "yes"]),
        ("lose-volume-host", "mode", ["partition", "power-off"], ["both", ""]),
    ],
)
def test_argument_accepts_only_choices_and_integers_in_range(
    name: str, argument: str, valid: list[str], invalid: list[str]
) -> None:
    for value in valid:
        assert resolve_arguments(GAMEDAY_FAULTS[name], {argument: value})[argument] == value
    for value in invalid:
        with pytest.raises(InputError, match=rf"^{argument}: "):
            resolve_arguments(GAMEDAY_FAULTS[name], {argument: value})


@given(st.sampled_from([a for f in GAMEDAY_FAULTS.values() for a in f.arguments]), st.text(max_size=12))
def test_accepted_argument_passes_script_validation(argument: FaultArgument, value: str) -> None:
    assert not argument.accepts(value) or re.fullmatch(r"[A-Za-z0-9._:/-]+", value)


def test_argument_describes_expected_choices_range_and_unit() -> None:
    expected = {a.name: a.expected for f in GAMEDAY_FAULTS.values() for a in f.arguments}
    assert expected["percent"] == "an integer from 1 to 100 (%)"
    assert expected["cores"] == "all or an integer from 1 to 256"
    assert expected["seconds"] == "a non-zero integer from -86400 to 86400 (seconds)"


def test_script_arguments_unit_and_role_derive_from_values() -> None:
    service, agent, partition = (GAMEDAY_FAULTS[n] for n in ("kill-service", "kill-agent", "partition"))
    assert script_arguments(service, {}, "web") == ("web",)
    assert script_arguments(partition, {"mode": "in"}, None, ("10.0.0.1", "10.0.0.2")) == ("in", "10.0.0.1", "10.0.0.2")
    assert script_arguments(partition, {"mode": "in"}, "web", ("10.0.0.1",)) == ("in", "10.0.0.1")
    assert affected_unit(service, {}, "web") == "nexus-svc-web.service"
    assert affected_unit(agent, {"agent": "nexus-balancer"}) == "nexus-balancer.service"
    assert affected_unit(partition, {"mode": "in"}) is None
    assert required_role(agent, {"agent": "nexus-balancer"}) == "loadbalancer"
    assert required_role(GAMEDAY_FAULTS["stop-docker"], {}) == "worker"


def test_script_output_is_parsed_and_argv_is_built() -> None:
    assert drivers.parse_script_result(b"noise\nrefused it is not so\n") == drivers.ScriptResult("refused", "it is not so")
    assert drivers.parse_script_result(b"armed\n") == drivers.ScriptResult("armed")
    assert drivers.parse_script_result(b"") == drivers.ScriptResult("nothing", "the fault script printed no result")
    errors = {s: drivers.ScriptResult(s).is_error for s in ("armed", "failed", "refused", "nothing")}
    assert errors == {"armed": False, "failed": True, "refused": True, "nothing": True}
    assert drivers.parse_leftovers(b"left a1 partition injected -7\nleft b2 - orphan 0\nleft broken\n") == (
        LeftoverFault("a1", "partition", "injected", -7),
        LeftoverFault("b2", "-", "orphan", 0),
    )
    assert drivers.script_argv("list") == ["sh", "-s", "--", "", "list"]
    assert drivers.arm_argv("a1", "partition", 60, ["in"])[3:] == [
        "nexus-fault",
        "",
        "arm",
        "a1",
        "partition",
        "60",
        "in",
    ]
