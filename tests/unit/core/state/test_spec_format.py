"""Agents of an older release pass over what they do not know of a service: so it is not published to them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fabfile.core.config.services import parse
from fabfile.core.errors import Refused
from fabfile.core.model.service import wanted
from fabfile.core.state.identity import IDENTITY
from fabfile.core.state.spec_format import FORMAT, check_agents, for_balancers, format_of
from tests.support import samples

PLAIN = {"command": ["run"], "port": 8080, "check": "/", "domain": "a.example", "labels": {"a": "b"}, "memory": "1G"}


def specs(**services: object) -> dict[str, dict[str, object]]:
    return dict(wanted(parse(json.dumps({"services": services}), Path("services.yml")))["services"])


def test_each_host_says_which_format_its_agents_know() -> None:
    """A generation of the release before says nothing, and a damaged file counts as one."""
    identity = next(f for f in samples.wanted("w1").files if f.path == IDENTITY).content or b""
    assert format_of(identity) == FORMAT
    old = {key: value for key, value in json.loads(identity).items() if key != "specs"}
    assert {format_of(content) for content in (json.dumps(old).encode(), b"[]", b"{", None)} == {1}


def test_what_older_agents_do_not_know_is_refused_to_them() -> None:
    """With the hosts, the services, and the way out; what they know passes, and so does all where there are none."""
    check_agents(specs(web=PLAIN), {"w2": 1}, "")
    url = {"URL": "x://${secret:X}@db"}
    new = specs(web=PLAIN, db={"image": "x", "volumes": ["d:/d"], "env": url}, job={"command": "x", "check": {"exec": "y"}})
    check_agents(new, {}, "")
    check_agents(new, {"w2": FORMAT}, "")
    with pytest.raises(Refused) as refused:
        check_agents(new, {"w2": 1, "m1": 1, "m2": FORMAT}, "all first")
    told = "m1, w2 have agents of an older release, which would pass over secrets in env, volumes of db; the check of job"
    assert (refused.value.message, refused.value.hint) == (told, "all first")
    with pytest.raises(Refused, match=r"m1 has agents of an older release, which would pass over secrets in env of db$"):
        check_agents(new, {"m1": 2, "m2": FORMAT}, "")


def test_options_that_are_new_are_refused_to_older_agents() -> None:
    """Those that they know pass."""
    check_agents(specs(a={"image": "x", "init": False}), {"w1": 3}, "")
    new = specs(a={"image": "x", "init": False, "dns": "192.0.2.1", "extra_hosts": ["b:192.0.2.2"], "group_add": [1]})
    with pytest.raises(Refused, match=r"pass over dns, extra_hosts, group_add of a$"):
        check_agents(new, {"w1": 3}, "")


def test_a_job_timeout_and_command_ulimits_are_refused_to_older_agents() -> None:
    job, limits = {"command": "x", "schedule": "@daily"}, {"ulimits": {"nofile": 4096}}
    known = specs(job=job, box={"image": "x", "dns": "192.0.2.1", **limits}, web={**PLAIN, "timeout": 5})
    check_agents(known, {"w1": 4}, "")
    new = specs(job={**job, "timeout": "5m"}, run={"command": "x", **limits})
    check_agents(new, {"w1": FORMAT}, "")
    with pytest.raises(Refused, match=r"timeout of job; ulimits of run$"):
        check_agents(new, {"w1": 4}, "")


def test_a_source_is_older_for_a_command_than_for_an_image() -> None:
    """Agents of the third format would start the container without it."""
    services = {name: {**spec, "source_sha256": "ab"} for name, spec in specs(run=PLAIN, site={"image": "x"}).items()}
    check_agents({"run": services["run"]}, {"w1": 2}, "")
    for known in (2, 3):
        with pytest.raises(Refused, match=r"pass over source of site$"):
            check_agents(services, {"w1": known}, "")
    check_agents(services, {"w1": FORMAT}, "")


def test_balancers_need_to_know_only_what_is_theirs() -> None:
    """One of the release before would ask a port by HTTP that speaks HTTPS; volumes are nothing to it."""
    new = specs(web={**PLAIN, "scheme": "https"}, db={"image": "x", "volumes": ["d:/d"]})
    check_agents(for_balancers(specs(db={"image": "x", "volumes": ["d:/d"]}), ()), {"lb": 1}, "")
    for known in (1, 3):
        with pytest.raises(Refused, match=r"lb has agents of an older release, which would pass over scheme of web$"):
            check_agents(for_balancers(new, ()), {"lb": known}, "")
    wild = ({"service": "web", "domain": "a.example", "aliases": ["*.a.example"]}, {"service": "db", "domain": "b.example"})
    with pytest.raises(Refused, match=r"pass over wildcard domains of web$"):
        check_agents(for_balancers({"web": {}, "db": {}}, wild), {"lb": 3}, "")


@pytest.mark.parametrize(("entry", "key", "known"), [("accounts", "basic_auth", 1), ("forward_auth", "forward_auth", 3)])
def test_no_balancer_is_left_that_would_let_everyone_in(entry: str, key: str, known: int) -> None:
    needed = for_balancers({"web": {}}, [{"service": "web", "domain": "a.example", entry: {"a": "b"}}])
    check_agents(needed, {"lb": known + 1}, "")
    with pytest.raises(Refused, match=f"pass over {key} of web$"):
        check_agents(needed, {"lb": known}, "")
