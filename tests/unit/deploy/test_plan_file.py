"""Tests for saved plans (`plan --out FILE`, `deploy FILE`) and `deploy --json`."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.image import ImageBuild
from fabfile.config.model.secrets import Secrets, ServiceSecret, ServiceSecrets
from fabfile.config.model.service import Service, Services
from fabfile.deploy import commands as deploy_commands
from fabfile.deploy import plan_file
from fabfile.deploy.operations import DeployRequest
from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.plan.model import DeployPlan
from fabfile.deploy.plan.saved import secret_inputs
from fabfile.deploy.progress_views import JsonProgress
from fabfile.session.facts.manifest import Manifest, text_file
from fabfile.session.facts.model import Facts
from nexus_agents.protocol.spec import CheckKind, HealthCheck
from tests.support.cli_types import RunCli
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, SECRETS, bare_facts, desired_manifest, facts_for
from tests.support.samples.plans import application_plan, cluster_plan, deploy_plan

PASSWORD = "hunter2"


@pytest.fixture
def make_plan(tmp_path: Path) -> Callable[..., DeployPlan]:
    """Return a factory of plans for two hosts: w1 is new, and m1 runs an older Consul."""
    (tmp_path / "hosts.yml").write_text("cluster: prod\n")
    cluster = replace(CLUSTER, source=tmp_path / "hosts.yml", state=tmp_path / "state")
    secrets = replace(SECRETS, services=ServiceSecrets("ab" * 32, 1, {"DB": ServiceSecret(PASSWORD, 1, 1)}))

    def make(
        facts: dict[str, Facts] | None = None,
        plan_secrets: Secrets = secrets,
        service_changes: tuple[str, ...] = ("+ web",),
        services: Services | None = None,
        **fields: Any,
    ) -> DeployPlan:
        all_facts = {"w1": bare_facts(), "m1": facts_for(desired_manifest("m1", "1.17.0")), **(facts or {})}
        plans = {name: diff_host(name, desired_manifest(name), all_facts[name]) for name in ("w1", "m1")}
        hosts = cluster_plan(all_facts, plans, cluster=cluster, secrets=plan_secrets, **fields)
        return deploy_plan(hosts, application_plan(services or Services(), secrets=plan_secrets, changes=service_changes))

    return make


def save_plan(plan: DeployPlan, directory: Path) -> Callable[[DeployPlan], str]:
    """Save the plan and return a function that checks a later plan against it.

    The function returns the error message, or "" if the saved plan is still current.
    """
    file = directory / "plan.bin"
    plan_file.write_plan(file, plan, "all")

    def check(later: DeployPlan) -> str:
        try:
            plan_file.check_plan_current("plan.bin", plan_file.read_plan(str(file)), later)
        except RefusedError as error:
            if error.reason is not Refusal.PLAN_OUTDATED:
                raise
            return error.message
        return ""

    return check


def test_unchanged_or_partly_applied_plan_is_accepted(make_plan: Callable[..., DeployPlan], tmp_path: Path) -> None:
    """An interrupted deploy can be resumed with the same plan file."""
    check = save_plan(make_plan(), tmp_path)
    assert check(make_plan()) == ""
    assert check(make_plan({"m1": facts_for(desired_manifest("m1"))})) == ""
    desired = desired_manifest("w1")
    interrupted = replace(
        facts_for(Manifest(files=desired.files[:3])), current=None, manifest=Manifest(), pending=desired.id
    )
    assert check(make_plan({"w1": interrupted})) == ""
    finished = {name: facts_for(desired_manifest(name)) for name in ("m1", "w1")}
    assert check(make_plan(finished, service_changes=())) == ""
    check = save_plan(make_plan(acl_stale=True), tmp_path)
    assert check(make_plan(acl_stale=True, acl_drift=("+ token agent/w1",))) == ""
    assert "Consul's ACL" in save_plan(make_plan(), tmp_path)(make_plan(acl_stale=True))


def test_change_since_plan_is_refused_and_named(make_plan: Callable[..., DeployPlan], tmp_path: Path) -> None:
    """The cause may be another deploy, a manual edit or a different set of service changes."""
    check = save_plan(make_plan(), tmp_path)
    assert "m1: another deploy has changed it" in check(make_plan({"m1": facts_for(desired_manifest("m1", "1.8.7"))}))
    deployed = facts_for(desired_manifest("m1", "1.17.0"))
    edited = text_file("/etc/consul.d/consul.hcl", "by hand")
    edited_files = {**deployed.files, edited.path: replace(deployed.files[edited.path], sha256=edited.sha256)}
    assert "m1: ~ /etc/consul.d/consul.hcl" in check(make_plan({"m1": replace(deployed, files=edited_files)}))
    assert "services: - db" in check(make_plan(service_changes=("+ web", "- db")))


def test_locally_built_image_warns_on_save_and_hints_on_refusal(
    make_plan: Callable[..., DeployPlan], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Another machine builds a different image, so it cannot deploy the saved plan."""
    web = Service(name="web", check=HealthCheck(kind=CheckKind.TTL), image="nowhere/web:1", image_build=ImageBuild("."))
    file = tmp_path / "plan.bin"
    plan_file.write_plan(file, make_plan(services=Services((web,))), "all")
    assert "web: the image is built locally" in capsys.readouterr().err
    other = make_plan(services=Services((replace(web, image="nowhere/web:2"),)))
    with refused(Refusal.PLAN_OUTDATED, naming="spec of web") as caught:
        plan_file.check_plan_current("plan.bin", plan_file.read_plan(str(file)), other)
    assert "push it to a registry" in caught.value.hint


def test_changed_inputs_are_refused_and_named(
    make_plan: Callable[..., DeployPlan], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The inputs are hosts.yml, each service secret, the cluster secrets and the toolkit version."""
    first = make_plan()
    check, secrets = save_plan(first, tmp_path), first.flows[0].secrets
    assert secrets.services is not None
    other = replace(secrets.services, values={"DB": ServiceSecret("another", 2, 2)})
    assert "the secret DB has changed" in check(make_plan(plan_secrets=replace(secrets, services=other)))
    rotated = check(make_plan(plan_secrets=replace(secrets, serial=2)))
    assert "the cluster secrets differ" in rotated
    assert len(rotated.splitlines()) == 2, "changes derived from the secrets must not be listed too"
    first.cluster.source.write_text("cluster: prod  # \n")
    assert "hosts.yml has changed" in check(make_plan())
    monkeypatch.setattr(plan_file, "VERSION", "9.9.9")
    with refused(Refusal.PLAN_VERSION_MISMATCH, naming="9.9.9"):
        plan_file.read_plan(str(tmp_path / "plan.bin"))


def test_plan_file_contains_no_secret_or_unkeyed_digest(make_plan: Callable[..., DeployPlan], tmp_path: Path) -> None:
    """Digests differ between clusters, so a weak password cannot be guessed from the file."""
    save_plan(make_plan(), tmp_path)
    text = (tmp_path / "plan.bin").read_text()
    assert PASSWORD not in text
    assert hashlib.sha256(PASSWORD.encode()).hexdigest()[:32] not in text
    before = json.loads(text)["inputs"]["the secret DB"]
    save_plan(
        make_plan(plan_secrets=replace(make_plan().flows[0].secrets, authority=replace(SECRETS.authority, key="OTHER"))),
        tmp_path,
    )
    assert json.loads((tmp_path / "plan.bin").read_text())["inputs"]["the secret DB"] != before


def test_invalid_plan_files_are_refused(run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The check runs before any connection. `--out` does not overwrite a file that is not a plan."""
    monkeypatch.chdir(tmp_path)
    Path("hosts.yml").write_text("cluster: c\nhosts:\n  m1: {ssh: 192.0.2.1, roles: [manager]}\n")
    code, _, err = run_cli("deploy", "w1")
    assert (code, "w1: not found" in err, "inv deploy --hosts NAMES" in err) == (1, True, True)
    code, _, err = run_cli("deploy", "--yes", "hosts.yml")
    assert (code, "hosts.yml: is not valid JSON" in err) == (1, True)
    code, _, err = run_cli("plan", "--out", "hosts.yml")
    assert (code, "already exists and is not a plan" in err) == (1, True)
    foreign_plan = plan_file.saved.SavedPlan(plan_file.VERSION, "other", "all", "ann@pc", 1, {}, ())
    Path("plan.bin").write_bytes(plan_file.saved.serialize_plan(foreign_plan))
    for args in (("deploy", "plan.bin", "--yes"), ("deploy", "--plan", "plan.bin"), ("deploy", "--yes", "plan.bin")):
        code, _, err = run_cli(*args)
        assert (code, "the plan is for cluster other" in err) == (1, True), args
    code, _, err = run_cli("deploy", "plan.bin", "--hosts", "plan.bin")
    assert (code, "the saved plan already selects the hosts" in err) == (1, True)


def test_deploy_json_prints_one_object_per_line(run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This applies to errors as well as to progress events."""
    monkeypatch.chdir(tmp_path)
    code, out, _ = run_cli("deploy", "--json")
    assert (code, len(out.splitlines())) == (1, 1)
    assert json.loads(out)["error"]
    Path("hosts.yml").write_text("cluster: c\nhosts:\n  m1: {ssh: 192.0.2.1, roles: [manager]}\n")

    def fake_deploy(_: object, request: DeployRequest) -> None:
        progress = request.progress
        assert isinstance(progress, JsonProgress)
        progress.wave("managers", ["m1"])
        progress.step("m1", "put /etc/a")
        progress.step("m1", "put /etc/b")
        progress.failed("m1", "disk full")

    monkeypatch.setattr("fabfile.deploy.commands.run_deploy", fake_deploy)
    assert deploy_commands.deploy.name == "deploy"
    code, out, _ = run_cli("deploy", "--json")
    events = [json.loads(line) for line in out.splitlines()]
    assert [line["event"] for line in events] == ["wave", "step", "failed", "end"]
    assert (code, events[-1]["code"], events[2]["text"]) == (0, 0, "disk full")


def test_secrets_of_other_applications_are_not_inputs() -> None:
    values = dict.fromkeys(("PULL", "shop/DB", "blog/DB"), ServiceSecret("x", 1, 1))
    inputs = secret_inputs(replace(SECRETS, services=ServiceSecrets("ab", 1, values)), "shop")
    assert [name for name in inputs if name.startswith("the secret ")] == ["the secret PULL", "the secret shop/DB"]
