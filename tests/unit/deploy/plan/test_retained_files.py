"""Workers keep the secrets and files of the versions that a revert or rollback needs, and only those."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.cluster import Host
from fabfile.config.model.service import Published
from fabfile.config.model.versions import ServiceVersions
from fabfile.config.services.parser import parse_services
from fabfile.deploy.desired.services import SERVICES_DIRECTORY, service_files_manifest, with_secret_digests
from fabfile.deploy.plan.retained_files import HostCopies, has_files_of, plan_retained_files
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker.files import staging
from tests.support.samples.cluster import bare_facts, facts_for
from tests.unit.deploy.desired.test_services import vault

TRUSTED = {"zone": "trusted"}
HOSTS = (Host("w1", "w1", ("worker",), labels=TRUSTED), Host("w2", "w2", ("worker",)))


class Workers:
    """Two workers. Version N of `web` has the secret `password-N` and a file with `conf-N`."""

    def __init__(self) -> None:
        self.facts = {host.name: bare_facts() for host in HOSTS}

    def deploy(
        self, n: int, *active: ServiceSpec, previous: tuple[ServiceSpec, ...] = (), prune: bool = True, **keys: Any
    ) -> ServiceSpec:
        entry = {"command": ["run"], "secrets": {"PW": "DB"}, "files": ["a.conf:/etc/a.conf"], **keys}
        secrets = vault(DB=f"password-{n}")
        parsed = parse_services(json.dumps({"services": {"web": entry}}), Path("services.yml"), lambda _: b"conf-%d" % n)
        services, before = with_secret_digests(parsed, secrets), dict(self.facts)
        store = {f.sha256: f.content or b"" for facts in before.values() for f in facts.manifest.files}
        copies = HostCopies(before, secrets.services, lambda _, sha256: store[sha256])
        for host in HOSTS:
            retained = plan_retained_files(
                host, services, Published(versions=ServiceVersions(active, previous)), copies, prune=prune
            )
            self.facts[host.name] = facts_for(service_files_manifest(services, secrets, host, (), retained=retained))
        return services.service("web").spec()

    def holders(self, text: bytes) -> list[str]:
        return [name for name, facts in self.facts.items() if any(text in (f.content or b"") for f in facts.manifest.files)]


@pytest.mark.parametrize("probed", [True, False], ids=["small files", "large files"])
def test_new_worker_starts_the_good_version_after_two_broken_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, probed: bool
) -> None:
    workers = Workers()
    good = workers.deploy(1)
    broken = workers.deploy(2, good)
    workers.facts = {"w1": workers.facts["w1"] if probed else replace(workers.facts["w1"], files={}), "w2": bare_facts()}
    workers.deploy(3, good, broken)
    for file in workers.facts["w2"].manifest.files:
        assert (file.mode, file.owner) == ("0600", "root")
        assert file.is_secret or b"password" not in (file.content or b"")
        path = tmp_path / file.path.removeprefix(f"{SERVICES_DIRECTORY}/")
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(file.content or b"")
    monkeypatch.setattr(staging, "UPLOAD_DIR", str(tmp_path))
    files = staging.collect(good, str(tmp_path / "run"))
    assert (files.variables, list(files.contents.values())) == ({"PW": "password-1"}, [b"conf-1"])
    assert staging.secret_values("web.2", str(tmp_path / "run")) == {"password-1", "password-2", "password-3"}


def test_rotated_secret_is_dropped_by_the_next_service_change() -> None:
    workers = Workers()
    first = workers.deploy(1)
    second = workers.deploy(2, first)
    before = dict(workers.facts)
    workers.deploy(2, second, previous=(first,), prune=False)
    assert workers.facts == before
    workers.deploy(2, second, previous=(first,))
    assert (workers.holders(b"password-1"), workers.holders(b"conf-1")) == ([], ["w1", "w2"])
    workers.deploy(2, second)
    assert workers.holders(b"conf-1") == []


def test_wider_labels_do_not_spread_an_earlier_secret() -> None:
    workers = Workers()
    first = workers.deploy(1, labels=TRUSTED)
    second = workers.deploy(2, first, secrets={})
    workers.deploy(2, second, previous=(first,), secrets={})
    assert workers.holders(b"password-1") == ["w1"]
    assert [has_files_of(facts, first) for facts in workers.facts.values()] == [True, False]


def test_narrower_labels_remove_the_secret_once_no_revert_needs_it() -> None:
    workers = Workers()
    first = workers.deploy(1)
    second = workers.deploy(2, first, labels=TRUSTED)
    assert (workers.holders(b"password-1"), workers.holders(b"password-2")) == (["w1", "w2"], ["w1"])
    workers.deploy(2, second, previous=(first,), prune=False, labels=TRUSTED)
    assert workers.facts["w2"].manifest.files == ()


def test_forged_copy_is_not_passed_to_other_workers() -> None:
    workers = Workers()
    first = workers.deploy(1)
    facts = workers.facts["w1"]
    forged = {path: replace(f, content=(f.content or b"").replace(b"-1", b"-forged")) for path, f in facts.files.items()}
    workers.facts["w1"] = replace(facts, files=forged)
    workers.deploy(2, first)
    assert (workers.holders(b"forged"), workers.holders(b"password-1")) == ([], ["w1", "w2"])
