"""Test that an instance gets the right version of its secrets and files, or reports why it cannot start."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets
from fabfile.config.services import parser
from fabfile.deploy.delivery.file_contents import service_files_of, with_secret_digests
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.reports import InstanceState, WaitReason
from nexus_agents.protocol.service_files import SERVICES_DIR
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker import systemd
from nexus_agents.worker.files import staging
from nexus_agents.worker.files.staging import collect, mounts, start_blocker
from nexus_agents.worker.lifecycle import InstanceHistory, Unit, Wait, evaluate
from nexus_agents.worker.units.service import env_path, render_unit
from tests.support.samples.cluster import SECRETS
from tests.unit.agents.worker.test_agent import fake_systemctl
from tests.unit.agents.worker.units.test_service import argv, required_binds, values

PEM = "-----BEGIN 'ü'\nabc\n"


class Worker:
    """A worker's directories. `deploy` uploads files as a deploy does, and returns the spec that it would publish."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.uploads, self.run = directory / "uploads", directory / "run"
        self.units = fake_systemctl(directory, monkeypatch, "exit 0")
        monkeypatch.setattr(staging, "UPLOAD_DIR", str(self.uploads))
        monkeypatch.setattr(staging, "EXECUTABLES_DIR", str(directory / "executables"))
        monkeypatch.setattr(systemd, "RUNTIME_DIR", str(self.run))
        monkeypatch.setattr("nexus_agents.worker.units.service.RUNTIME_DIR", str(self.run))

    def deploy(self, value: str = "hunter2", conf: bytes = b"\xff one", upload: bool = True, **fields: Any) -> ServiceSpec:
        entry = {"secrets": {"PGPASSWORD": "DB"}, "secret_files": ["PEM"], "files": ["c/a.conf:/etc/a.conf"], **fields}
        text = json.dumps({"services": {"web": entry if "image" in entry else {"command": ["run"], **entry}}})
        stored = {"DB": ServiceSecret(value, 1, 1), "PEM": ServiceSecret(PEM, 1, 1)}
        secrets = type(SECRETS)(SECRETS.gossip, SECRETS.authority, (), services=ServiceSecrets("ab" * 32, 1, stored))
        services = with_secret_digests(parser.parse_services(text, Path("services.yml"), lambda _: conf), secrets)
        for name, content in service_files_of(services, secrets).items() if upload else ():
            path = self.uploads / name.removeprefix(f"{SERVICES_DIR}/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        return from_data(ServiceSpec, to_data(services.service("web").spec()))

    def start_blocker(self, spec: ServiceSpec) -> str:
        return start_blocker(spec, str(self.run))

    def mounted(self, spec: ServiceSpec) -> dict[str, Path]:
        return {target: Path(source) for source, target in mounts(spec, str(self.run))}


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    return Worker(tmp_path, monkeypatch)


def test_unit_has_read_only_mounts_and_no_secret_values(worker: Worker) -> None:
    """Unit files are world-readable."""
    spec = worker.deploy()
    text = render_unit(spec)
    directory = env_path("web").replace(".env", ".files")
    digest = spec.files[0].sha256
    assert required_binds(text)[2:] == [
        f"{directory}/secrets:/run/.secrets",
        f"{directory}/{digest}:/etc/a.conf",
        "/run/nexus-svc-web.secrets:/run/secrets",
    ]
    container_unit = render_unit(worker.deploy(image="x"))
    flags = argv(values(container_unit, "ExecStart")[0])
    assert [flags[n + 1] for n, flag in enumerate(flags) if flag == "--mount"][1:] == [  # the first one is resolv.conf
        f"type=bind,source={directory}/secrets,target=/run/secrets,readonly",
        f"type=bind,source={directory}/{digest},target=/etc/a.conf,readonly",
    ]
    assert "hunter2" not in text + container_unit


@pytest.mark.parametrize("content", ["", "{", "[]", "null", '{"values": {"DB": "edited", "PEM": "x"}}'])
def test_corrupt_secrets_file_blocks_start(worker: Worker, content: str) -> None:
    """It must neither produce an empty variable nor crash the agent."""
    spec = worker.deploy()
    (worker.uploads / f"default/web.secrets-{spec.secrets_digest}").write_text(content)
    assert staging.secret_values("web", str(worker.run)) <= {"edited", "x"}
    assert worker.start_blocker(spec).startswith("secrets for this version ")
    assert worker.start_blocker(replace(spec, secrets_digest="", files=())) == ""


def test_desired_version_starts_after_interrupted_deploy(worker: Worker) -> None:
    """The deploy uploaded new secrets and files but did not publish the services."""
    old = worker.deploy()
    new = worker.deploy("new", conf=b"new")
    assert worker.start_blocker(old) == worker.start_blocker(new) == ""
    assert collect(old, str(worker.run)).variables == {"PGPASSWORD": "hunter2"}


@pytest.mark.parametrize("image", [None, "x"])
def test_old_version_serves_while_new_version_waits(worker: Worker, image: str | None) -> None:
    """The old version stays registered, and the pull of the new image is retained."""
    spec = replace(worker.deploy(), image=image)
    pull = systemd.Pull("x", "ready") if image else None
    for unit, stays_registered in ((Unit("old", "active"), True), (Unit(None, "inactive"), False)):
        evaluation = evaluate(
            "web", spec, unit, True, InstanceHistory(passed=True), 9.0, pull, Wait(WaitReason.MISSING_INPUT, "it waits")
        )
        assert (evaluation.step, evaluation.state, evaluation.note, evaluation.listed, evaluation.needs_pull) == (
            None,
            InstanceState.WAITING,
            "it waits",
            stays_registered,
            bool(image),
        )
        assert evaluate("web", spec, unit, True, InstanceHistory(), 9.0, pull).state in (
            InstanceState.STOPPING,
            InstanceState.STARTING,
        )


def test_executable_file_is_copied_outside_of_run(worker: Worker) -> None:
    """/run is usually mounted with noexec."""
    spec = worker.deploy(files=["a.sh:/start.sh:exec", "a.sh:/plain.sh"])
    worker.run.mkdir()
    staging.install(collect(spec, str(worker.run)), "web", str(worker.run))
    script, plain = (worker.mounted(spec)[target] for target in ("/start.sh", "/plain.sh"))
    assert [path.stat().st_mode & 0o777 for path in (script, plain, script.parent)] == [0o555, 0o444, 0o700]
    assert not script.is_relative_to(worker.run)
    staging.remove("web", str(worker.run))
    assert not script.parent.exists()


def test_secret_is_also_provided_under_its_file_name(worker: Worker) -> None:
    spec = worker.deploy(secret_files={"tls.key": "PEM", "/etc/db-pass": "DB"})
    worker.run.mkdir()
    staging.install(collect(spec, str(worker.run)), "web", str(worker.run))
    mounted = worker.mounted(spec)
    assert (mounted["/run/secrets"] / "tls.key").read_text() == PEM
    assert mounted["/etc/db-pass"].read_text() == "hunter2"


@pytest.mark.parametrize("file", ["..", "../a", "a/b", "/a/../b", "/etc/hosts", "/run/secrets/a", "/a,b", "/a b"])
def test_unsafe_secret_file_name_is_rejected(worker: Worker, file: str) -> None:
    with pytest.raises(InputError):
        worker.deploy(secret_files={file: "PEM"})
