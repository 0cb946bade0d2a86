"""Tests of what a manager's gate stores for a deploy key, and of what it shows to it."""

from __future__ import annotations

import base64
import json
from dataclasses import fields, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nexus_agents.access import limits
from nexus_agents.access.visibility import find_own, visible_entries
from nexus_agents.access.writes import Conflict, State, Write, add_audit_record, decide
from nexus_agents.protocol import keys
from nexus_agents.protocol.access import DeployKey, Receipt, Refused
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.codec import encode, from_data, to_data
from nexus_agents.protocol.routes import Route, RouteTable
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from nexus_agents.protocol.versions import as_rolled_back
from nexus_agents.protocol.view import KvEntry, KvView

KEY = DeployKey(name="ci", app="shop", public_key="ssh-ed25519 AAAA")
UPLOADED, UNKNOWN = "b" * 64, "c" * 64


def spec(name, **data):
    base = {"name": name, "app": name.partition("_")[0], "revision": ""}
    return from_data(ServiceSpec, base | data).with_computed_revision()


SPECS = {
    each.name: each
    for each in (
        spec("shop_web", image="ghcr.io/me/web:1", secrets={"TOKEN": "TOKEN"}),
        spec("shop_api", command=["./api"], replicas={"min": 5, "max": 5}, source_sha256="a" * 64),
        spec("shop_agent", image="agent:1", volumes=[{"source": "/var/run/docker.sock", "target": "/sock"}]),
        spec("shop_edge", command=["./edge"], network="host"),
        spec("shop_cron", command=["./cron"], user="backup"),
        spec("shop_db", image="postgres:17", engine="postgres"),
        spec("blog_web", image="ghcr.io/me/blog:1", env={"HIDDEN": "x"}),
    )
}
OWN = {name: each for name, each in SPECS.items() if each.app == "shop"}
STORED = {
    keys.DESIRED_SERVICES: DesiredServices(services=SPECS),
    keys.ROUTES: RouteTable(
        routes=(
            Route(service="blog_web", app="blog", domain="blog.example"),
            Route(service="shop_web", app="shop", domain="shop.example", accounts={"admin": "$2b$hash"}),
        )
    ),
    keys.APPLICATIONS.of("shop"): ApplicationRecord(operator="root@laptop"),
    keys.APPLICATIONS.of("blog"): ApplicationRecord(operator="blog@laptop"),
    keys.PREVIOUS_VERSIONS.of("blog_web"): SPECS["blog_web"],
    keys.KEY_RECEIPTS.of("w1", "shop"): Receipt(((f"shop_api/{UPLOADED}", UPLOADED),)),
    keys.KEY_RECEIPTS.of("w1", "blog"): Receipt(((f"shop_api/{UNKNOWN}", UNKNOWN),)),
    keys.AUDIT.of("1-a"): {"command": "deploy blog"},
    "nexus/added-later": {"blog": 1},
}


def state(lock="session"):
    values = KvView(KvEntry(key, encode(value), 7) for key, value in STORED.items())
    own = KvView(visible_entries(values, find_own("shop", values)))
    return State(key=KEY, everything=values, own=own, lock=lock, now=1.8e9)


def stored_by(decision):
    written = (each for each in decision.operations if "Value" in each)
    return {each["Key"]: json.loads(base64.b64decode(each["Value"])) for each in written}


def publish(name, *, lock="session", index=None, **changes):
    changed = from_data(ServiceSpec, to_data(OWN[name]) | changes).with_computed_revision()
    value = to_data(DesiredServices(services=OWN | {name: changed}))
    return decide([Write(keys.DESIRED_SERVICES, value, index)], state(lock))


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("shop_web", {"image": "ghcr.io/me/web:2"}),
        ("shop_web", {"image": f"ghcr.io/me/web:1@sha256:{UNKNOWN}", "release": ["migrate"], "env": {"A": "b"}}),
        ("shop_api", {"source_sha256": UPLOADED, "command": ["sh", "-c", "exec ./api\n"]}),
    ],
)
def test_new_code_is_published(name, changes):
    stored = stored_by(publish(name, **changes))
    assert stored[keys.DESIRED_SERVICES]["services"][name].items() >= changes.items()
    assert stored[keys.ROUTES] == to_data(STORED[keys.ROUTES])


@pytest.mark.parametrize(
    ("name", "changes", "reason"),
    [
        ("shop_web", {"image": "ghcr.io/me/blog:1"}, "repository"),
        ("shop_web", {"image": "ghcr.io/me/web:1 --privileged"}, "not named after its content"),
        ("shop_web", {"image_ids": {"amd64": "sha256:1"}}, "only the workers have|invalid"),
        ("shop_web", {"env": {"LD_PRELOAD": "a\nb"}}, "multi-line"),
        ("shop_web", {"env": {"A=B": "c"}}, "invalid variable"),
        ("shop_web", {"secrets": {"TOKEN": "OTHER"}}, "change secrets"),
        ("shop_api", {"command": ["+/bin/sh"]}, "unusual program"),
        ("shop_api", {"env": {"A": "b\rUser=root"}}, "invalid variable"),
        ("shop_api", {"source_sha256": UNKNOWN}, "no host has confirmed"),
        ("shop_api", {"source_sha256": "../blog_web/1"}, "not named after its content"),
        ("shop_api", {"env": {"A": "x" * limits.MAX_APPLICATION_BYTES}}, "specs larger than"),
        ("shop_api", {"env": {"A": "x" * 20_000}}, "of all instances larger than"),
        ("shop_agent", {"image": "agent:2"}, "host path"),
        ("shop_edge", {"command": ["id"]}, "network: host"),
        ("shop_cron", {"command": ["id"]}, "account of its host"),
        ("shop_db", {"image": "postgres:17.1"}, "is a database"),
    ],
)
def test_other_changes_are_refused(name, changes, reason):
    with pytest.raises((Refused, ValueError), match=reason):
        publish(name, **changes)


def test_rollback_names_its_key(monkeypatch):
    previous = spec("shop_web", image="ghcr.io/me/web:holder", secrets={"TOKEN": "TOKEN"})
    monkeypatch.setitem(STORED, keys.PREVIOUS_VERSIONS.of("shop_web"), previous)
    rolled_back = replace(previous, rolled_back_from=as_rolled_back(OWN["shop_web"]))
    write = Write(keys.DESIRED_SERVICES, to_data(DesiredServices(services=OWN | {"shop_web": rolled_back})))
    stored = stored_by(decide([write], state()))[keys.DESIRED_SERVICES]["services"]["shop_web"]
    assert stored["rolled_back_from"]["key"] == KEY.login


def test_publication_needs_the_lock_and_the_current_index():
    with pytest.raises(Refused, match="does not hold the lock"):
        publish("shop_web", lock="", image="ghcr.io/me/web:2")
    with pytest.raises(Conflict):
        publish("shop_web", index=6, image="ghcr.io/me/web:2")


_VALUES = st.sampled_from(
    [None, True, 0, 64, "", "root", "blog", "host", UPLOADED, "ghcr.io/me/web:2", ["sh"], {"A": "b"}, [], {}]
)
_FIELDS = st.sampled_from([item.name for item in fields(ServiceSpec)])
_CODE = st.sampled_from([("image", "ghcr.io/me/web:2"), ("command", ["sh"]), ("release", ["sh"]), ("env", {"A": "b"})])
_EDITS = st.lists(st.tuples(st.sampled_from([*SPECS]), _CODE | st.tuples(_FIELDS, _VALUES)), min_size=1, max_size=3)
_ALLOWED = {"image", "source_sha256", "command", "release", "env", "revision", "variants", "architectures", "build_digests"}


@settings(max_examples=400)
@given(_EDITS, st.booleans())
def test_whatever_a_key_writes_only_the_code_of_its_application_changes(edits, computes_revision):
    proposed = to_data(OWN)
    for name, (field, value) in edits:
        proposed[name] = proposed.get(name, to_data(SPECS[name])) | {field: value}
    try:
        if computes_revision:
            proposed = {
                name: to_data(from_data(ServiceSpec, data).with_computed_revision()) for name, data in proposed.items()
            }
        stored = stored_by(decide([Write(keys.DESIRED_SERVICES, {"services": proposed})], state()))
    except Refused, ValueError:
        return
    assert stored.keys() <= {keys.DESIRED_SERVICES, keys.ROUTES, keys.APPLICATIONS.of("shop")}
    assert stored[keys.ROUTES] == to_data(STORED[keys.ROUTES])
    after = stored[keys.DESIRED_SERVICES]["services"]
    assert after.keys() == SPECS.keys()
    for name, before in to_data(SPECS).items():
        changed = {field for field in before.keys() | after[name].keys() if before.get(field) != after[name].get(field)}
        assert changed <= (_ALLOWED if name in ("shop_web", "shop_api") else set())


def test_gate_writes_the_audit_record():
    record = replace(STORED[keys.APPLICATIONS.of("shop")], operator="root@elsewhere", at=1)
    value = to_data(
        DesiredServices(services=OWN | {"shop_web": spec("shop_web", image="ghcr.io/me/web:2", secrets={"TOKEN": "TOKEN"})})
    )
    decision = decide([Write(keys.DESIRED_SERVICES, value), Write(keys.APPLICATIONS.of("shop"), to_data(record))], state())
    audit = add_audit_record(decision, state(), [])
    stored = stored_by(decision)
    assert (
        stored[keys.AUDIT.of(audit["id"])]["operator"] == stored[keys.APPLICATIONS.of("shop")]["operator"] == "deploy key ci"
    )
    recent = [keys.AUDIT.of(f"{1.8e9 + n:.3f}-key-ci") for n in range(limits.MAX_CHANGES)]
    with pytest.raises(Refused, match="try again later"):
        add_audit_record(decision, state(), recent)


def test_key_sees_only_its_application():
    visible = state().own
    text = b"".join(key.encode() + value for key, value in visible.raw.items()).decode()
    assert visible.get(keys.DESIRED_SERVICES).services == OWN
    assert [word for word in ("blog", "HIDDEN", "$2b$", "audit") if word in text] == []
