"""Store, install and prune service files, with a real Consul and the real script in one directory per host."""

from __future__ import annotations

import grp
import hashlib
import json
import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Host, RegistryLogin
from fabfile.config.model.secrets import Secrets
from fabfile.config.model.service import Published, Services, desired_routes
from fabfile.config.services.parser import parse_services
from fabfile.deploy import previous_versions
from fabfile.deploy.delivery.file_contents import with_secret_digests
from fabfile.deploy.delivery.file_plan import ServiceFilesPlan, plan_service_files
from fabfile.deploy.delivery.model import describe_host
from fabfile.deploy.delivery.service_files import install_service_files, prune_service_files, store_service_files
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.service_files import read_files, store_files
from fabfile.session.context import Session
from fabfile.session.facts.model import Facts, FileFact
from nexus_agents.protocol import keys
from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.service_files import SERVICES_DIR, file_digest
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import ServiceVersions
from nexus_agents.worker.files import staging
from tests.support.consul.real_api import Api, real_consul
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, bare_facts
from tests.support.sessions import StubSession
from tests.unit.deploy.delivery.test_file_contents import vault
from tests.unit.deploy.delivery.test_file_contents_balancer_secrets import PAIR

TRUSTED = {"zone": "trusted"}
HOSTS = (Host("w1", "w1", ("worker",), labels=TRUSTED), Host("w2", "w2", ("worker",)), Host("lb", "lb", ("loadbalancer",)))
ROUTE = {"port": 80, "domain": "example.org", "tls": {"certificate": "a.pem", "key": "DB"}}


def secrets_with(value: str) -> Secrets:
    return replace(vault("ab", **dict.fromkeys(("DB", "shop/DB", "blog/DB"), value)), snapshots="identity")


class DirectoryHost:
    """A host whose files are below `root`, and belong to the current user."""

    cluster = SimpleNamespace(deploy_key=None)

    def __init__(self, host: Host, root: Path) -> None:
        self.host, self.root = host, root
        (root / "etc/nexus").mkdir(parents=True)

    def run(self, argv: list[str], stdin: list[bytes], **_: object) -> Any:
        group = grp.getgrgid(os.getegid()).gr_name
        request = stdin[1].decode().replace('"/etc/', f'"{self.root}/etc/')
        request = request.replace('"root"', f'"{group}"').replace('"caddy"', f'"{group}"')
        return SimpleNamespace(code=subprocess.run(argv, input=stdin[0] + request.encode(), check=True).returncode)

    def files(self) -> dict[str, Path]:
        return {f"/{path.relative_to(self.root)}": path for path in self.root.rglob("*") if path.is_file()}

    def facts(self) -> Facts:
        def fact(path: Path) -> FileFact:
            sha256, mode = hashlib.sha256(path.read_bytes()).hexdigest(), f"{path.stat().st_mode & 0o777:04o}"
            return FileFact(sha256, mode, "root", "caddy" if "certificates" in path.parts else "root", 0, None)

        return bare_facts(files={name: fact(path) for name, path in self.files().items()})


class Site(dict[str, DirectoryHost]):
    """Two workers and a load balancer. Version N of a service has the secret `password-N` and a file with `conf-N`."""

    def __init__(self, directory: Path, api: Api) -> None:
        super().__init__({host.name: DirectoryHost(host, directory / host.name) for host in HOSTS})
        self.cluster = replace(CLUSTER, hosts=HOSTS, registries={"r.test": RegistryLogin("me", "DB")})
        self.servers: Any = [SimpleNamespace(host=HOSTS[0], token="", is_disconnected=False, http=api)]
        self.published, self.progress = Published(), Mock()
        KvStore(self.servers).delete_prefix(keys.SERVICE_FILES)

    def open(self) -> Session:
        return StubSession(self.cluster, self).via(self.servers)

    def plan(self, services: Services | None = None, value: str = "undeployed") -> ServiceFilesPlan:
        facts = {name: host.facts() for name, host in self.items()}
        return plan_service_files(self.cluster, facts, self.published, secrets_with(value), services)

    def apply(self, plan: ServiceFilesPlan, value: str = "undeployed") -> None:
        session = self.open()
        store_service_files(KvStore(self.servers), plan, secrets_with(value))
        install_service_files(session, plan, secrets_with(value), self.progress)
        prune_service_files(session, plan, self.published, secrets_with(value), self.progress)

    def deploy(
        self, n: int, *active: ServiceSpec, previous: tuple[ServiceSpec, ...] = (), app: str = "default", **entry: Any
    ) -> ServiceSpec:
        """Deploy version `n` of the application's only service. Afterwards, the given versions are still needed."""
        entry = {"command": ["run"], "secrets": {"PW": "DB"}, "files": ["a.conf:/etc/a.conf"], **entry}
        text = json.dumps({"services": {f"{app}-web": entry}})
        parsed = parse_services(
            text, Path("services.yml"), {"a.conf": b"conf-%d" % n, "a.pem": PAIR.cert.encode()}.__getitem__
        )
        parsed = replace(parsed, app=app, entries=tuple(replace(service, app=app) for service in parsed))
        services = with_secret_digests(parsed, secrets_with(f"password-{n}"))
        plan, spec = self.plan(services, f"password-{n}"), services.entries[0].spec()
        specs, versions = {**self.published.services, spec.name: spec}, ServiceVersions(active, previous)
        self.published = Published(services=specs, routes=desired_routes(services).routes, versions=versions)
        self.apply(plan, f"password-{n}")
        assert not (again := self.plan(services, f"password-{n}")).has_work
        assert not again.has_unneeded
        return spec

    def holders(self, text: bytes) -> list[str]:
        return [name for name, host in self.items() if any(text in path.read_bytes() for path in host.files().values())]

    def wipe(self) -> None:
        for path in [path for host in self.values() for path in host.files().values()]:
            path.unlink()

    def stored_keys(self) -> list[str]:
        return KvStore(self.servers).list_keys(keys.SERVICE_FILES)


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield Api(server)


@pytest.fixture
def site(tmp_path: Path, api: Api) -> Site:
    return Site(tmp_path, api)


def test_new_hosts_get_the_deployed_versions_from_consul(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """No other host has them, and the secret has been set to a value that was never deployed."""
    good = site.deploy(1)
    site.deploy(3, good, site.deploy(2, good), **ROUTE)
    site.wipe()
    plan = site.plan()
    assert plan.lines == ["+ secrets of default-web, a.conf of default-web to w1, w2", "+ certificate of example.org to lb"]
    site.apply(plan)
    assert (site.holders(b"undeployed"), site.holders(b"password-3")) == ([], ["w1", "w2", "lb"])
    monkeypatch.setattr(staging, "UPLOAD_DIR", f"{site['w2'].root}{SERVICES_DIR}")
    files = staging.collect(good, "/nonexistent")
    assert (files.variables, list(files.contents.values())) == ({"PW": "password-1"}, [b"conf-1"])
    assert staging.secret_values(f"{good.name}.2", "/nonexistent") == {"password-1", "password-2", "password-3"}
    for host, modes in (("w1", {0o700, 0o600}), ("lb", {0o750, 0o440})):
        assert {path.stat().st_mode & 0o777 for path in (site[host].root / "etc/nexus").rglob("*")} == modes


def test_rotated_secret_is_removed_once_no_instance_uses_it(site: Site) -> None:
    """A rollback keeps the current value, so it needs only the earlier file."""
    first = site.deploy(1)
    site.deploy(2, first)
    assert (site.holders(b"password-1"), len(site.stored_keys())) == (["w1", "w2"], 4)
    site.deploy(2, previous=(first,))
    assert (site.holders(b"password-1"), site.holders(b"conf-1"), len(site.stored_keys())) == ([], ["w1", "w2"], 3)
    site.deploy(2)
    assert (site.holders(b"conf-1"), len(site.stored_keys())) == ([], 2)


def test_wider_labels_do_not_spread_an_earlier_secret(site: Site) -> None:
    first = site.deploy(1, labels=TRUSTED)
    site.deploy(2, previous=(first,), secrets={})
    assert site.holders(b"password-1") == ["w1"]


def test_narrower_labels_remove_the_secret_once_no_revert_needs_it(site: Site) -> None:
    first = site.deploy(1)
    site.deploy(2, first, labels=TRUSTED)
    assert (site.holders(b"password-1"), site.holders(b"password-2")) == (["w1", "w2"], ["w1"])
    site.deploy(2, previous=(first,), labels=TRUSTED)
    assert site["w2"].files() == {}


def test_spec_from_a_workers_disk_gets_it_no_secret(site: Site) -> None:
    spec = site.deploy(1, labels=TRUSTED)
    forged = replace(spec, labels={}, unverified=True)
    site.published = replace(site.published, versions=ServiceVersions((forged,)))
    assert not site.plan().has_work


def test_application_changes_only_its_own_files(site: Site) -> None:
    """The other application has installed its files, but has not published them yet."""
    site.deploy(1, app="blog")
    site.published = Published()
    site.deploy(2, app="shop")
    removal = site.plan(Services(app="shop"))
    site.published = replace(site.published, services={})
    site.apply(removal)
    assert (site.holders(b"password-1"), site.holders(b"password-2")) == (["w1", "w2"], [])
    assert {key.split("/")[1] for key in site.stored_keys()} == {"blog"}


def test_host_that_loses_its_role_loses_its_files(site: Site) -> None:
    site.deploy(1, **ROUTE)
    site.cluster = replace(site.cluster, hosts=(HOSTS[0], *(replace(host, roles=("manager",)) for host in HOSTS[1:])))
    site.apply(site.plan())
    assert site.holders(b"password-1") == ["w1"]


def test_nothing_is_pruned_while_the_versions_are_unknown(site: Site) -> None:
    site.deploy(1)
    site.published = Published()
    site.apply(site.plan())
    assert (site.holders(b"password-1"), len(site.stored_keys())) == (["w1", "w2"], 2)


def test_altered_files_are_repaired(site: Site) -> None:
    site.deploy(1)
    [path] = (path for path in site["w1"].files() if ".secrets-" in path)
    site["w1"].files()[path].write_text("{")
    site["w2"].files()[path].chmod(0o644)
    assert list(site.plan().missing) == ["w1", "w2"]
    site.apply(site.plan())
    assert not site.plan().has_work


def test_swapped_value_in_consul_is_not_installed_and_blocks_no_other_application(site: Site) -> None:
    """The value decrypts, but has another digest."""
    site.deploy(1, app="blog", labels=TRUSTED)
    site.deploy(2, app="shop")
    store = KvStore(site.servers)
    blog, shop = (key for key in site.stored_keys() if ".secrets-" in key)
    store.put(shop, store.view(blog).data(blog))
    site.wipe()
    site.apply(site.plan())
    assert (site.holders(b"password-1"), site.holders(b"password-2")) == (["w1"], [])
    assert "application shop" in site.progress.notice.call_args.args[1]


def test_certificate_and_key_go_only_to_load_balancers(site: Site) -> None:
    site.deploy(1, secrets={}, **ROUTE)
    assert site.holders(b"password-1") == ["lb"]


def test_worker_gets_only_secrets_of_services_it_may_run(site: Site) -> None:
    site.deploy(1, labels=TRUSTED)
    assert site.holders(b"password-1") == ["w1"]


def test_registry_login_goes_only_to_workers_that_pull_from_it(site: Site) -> None:
    site.deploy(1, image="r.test/a", secrets={}, labels=TRUSTED)
    assert site.holders(b'"auths": {"r.test": {"auth": "bWU6cGFzc3dvcmQtMQ=="}}') == ["w1"]
    site.deploy(1, image="nginx", secrets={})
    assert site.holders(b"auths") == []


def test_login_is_stored_with_its_digest_even_if_no_eligible_worker_is_up(site: Site) -> None:
    store, path = KvStore(site.servers), f"{SERVICES_DIR}/default/r.test.login"
    del site["w1"]
    for version, auth in ((1, b"bWU6cGFzc3dvcmQtMQ=="), (2, b"bWU6cGFzc3dvcmQtMg==")):
        site.deploy(version, image="r.test/a", labels=TRUSTED)
        content = read_files(KvStore(site.servers), [path], secrets_with("x"))[path]
        assert auth in content
        assert store.read(keys.LOGINS.of("default/r.test.login")) == file_digest(content)
    site.deploy(2, image="nginx")
    assert (store.list_keys(keys.LOGINS), read_files(KvStore(site.servers), [path], secrets_with("x"))) == ([], {})


def test_large_and_many_files_fit_consuls_limits_and_are_encrypted(site: Site) -> None:
    contents = {f"/d/app/{n}": b"hunter2" * size for n, size in enumerate((0, 400_000, *[1] * 70))}
    store_files(KvStore(site.servers), contents, secrets_with("x"))
    assert read_files(KvStore(site.servers), contents, replace(secrets_with("y"), serial=9, gossip="rotated")) == contents
    assert read_files(KvStore(site.servers), contents, replace(secrets_with("x"), snapshots="another cluster")) == {}


def supply_rollback(site: Site, monkeypatch: pytest.MonkeyPatch, spec: ServiceSpec) -> None:
    hosts = Mock(DesiredHosts, hosts={host.name: describe_host(host) for host in HOSTS})
    monkeypatch.setattr(previous_versions, "fetch_published", lambda _: replace(site.published, hosts=hosts))
    monkeypatch.setattr(previous_versions, "load_secrets", lambda _: secrets_with("undeployed"))
    previous_versions.supply_rollback(site.open(), spec, {n: host.facts() for n, host in site.items()})


def test_rollback_installs_missing_files_unless_the_version_is_lost(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    first = site.deploy(1, secrets={})
    site.deploy(2, previous=(first,))
    site.wipe()
    with refused(Refusal.ROLLBACK_UNSUPPORTED, naming="source of default-web"):
        supply_rollback(site, monkeypatch, replace(first, source_sha256="ab" * 32))
    assert site.holders(b"conf-1") == []
    supply_rollback(site, monkeypatch, first)
    assert site.holders(b"conf-1") == ["w1", "w2"]
    site.wipe()
    KvStore(site.servers).delete_prefix(keys.SERVICE_FILES)
    with refused(Refusal.ROLLBACK_UNSUPPORTED, naming="a.conf"):
        supply_rollback(site, monkeypatch, first)


def test_rollback_does_not_spread_an_earlier_secret_to_wider_labels(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    first = site.deploy(1, labels=TRUSTED)
    site.deploy(2, previous=(first,), secrets={})
    with refused(Refusal.ROLLBACK_UNSUPPORTED, naming="secrets of default-web on w2"):
        supply_rollback(site, monkeypatch, replace(first, labels={}))
