"""Applications are deployed from their own repositories, and a command changes only what it names."""

from __future__ import annotations

import json
import os
import pty
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.session.artifacts.binaries import cache_dir
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.lab import HOSTS, Lab, eventually, service_hosts, services
from tests.e2e.support.repositories import ENTRY_POINTS, Repository
from tests.e2e.support.workloads import is_serving

_SERVE = "exec busybox httpd -f -p $PORT"


def definition(app: str, **web: Any) -> dict[str, Any]:
    """Return a services.yml. Every application has `web`, `db`, `data` and `TOKEN`, and `web` fails without its secret."""
    serve = ["sh", "-c", f'test "$TOKEN" = {app}-token || test "$NEXUS_APP" != {app} && {_SERVE}']
    site = {"source": "site", "command": serve, "port": 8080, "domain": f"{app}.lab.test", "secrets": ["TOKEN"]}
    return {
        "app": app,
        "cluster": ENTRY_POINTS,
        "services": {
            "web": {**site, "replicas": 1, **web},
            "db": {
                "command": ["sh", "-c", f"cd /srv/data; echo $NEXUS_APP >>owner; {_SERVE}"],
                "port": 8080,
                "volumes": ["data:/srv/data"],
                "labels": {"host": "w1"},
            },
        },
        "environments": {"staging": {"web": {"domain": f"staging.{app}.lab.test"}}},
    }


def target(name: str) -> LoadTarget:
    return LoadTarget("127.0.7.6", f"{name}.lab.test")


def page(name: str) -> str:
    eventually(lambda: is_serving(target(name)))
    return fetch(target(name), make_tls_context(target(name)))[1].decode()


def published(lab: Lab) -> dict[str, Any]:
    return dict(json.loads(lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}"))["services"])


def generations(lab: Lab) -> dict[str, str]:
    return {host: lab.run(host, "readlink /var/lib/nexus/current") for host in HOSTS}


def listed(lab: Lab) -> dict[str, dict[str, Any]]:
    return {app["name"]: app for app in json.loads(lab.inv("app.list", "--json").stdout)}


def set_token(repository: Repository, value: str, *options: str) -> None:
    (file := repository.home / "token").write_text(value)
    repository.inv_ok("secrets.set", "TOKEN", "--yes", "--file", str(file), *options)


@pytest.fixture(scope="module")
def projects(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Repository]]:
    """Deploy shop and blog at the same time. No host's configuration and no service of the default application changes."""
    lab, root = services_lab, tmp_path_factory.mktemp("projects")
    before, repositories = (
        (generations(lab), published(lab)),
        {app: Repository.create(root / app) for app in ("shop", "blog")},
    )

    def deploy(app: str) -> None:
        repositories[app].commit({"services.yml": definition(app), "site/index.html": f"{app} 1"})
        set_token(repositories[app], f"{app}-token")
        repositories[app].inv_ok("deploy", "--yes")

    with ThreadPoolExecutor() as pool:
        list(pool.map(deploy, repositories))
    assert (generations(lab), {name: published(lab)[name] for name in before[1]}) == before
    yield repositories
    for app in listed(lab).keys() - {"default"}:
        assert repositories["shop"].delete_application(app) == 0


def test_applications_with_the_same_names_are_independent(projects: dict[str, Repository], services_lab: Lab) -> None:
    lab, shop = services_lab, projects["shop"]
    assert (page("shop"), page("blog")) == ("shop 1", "blog 1")
    assert lab.run("w1", "cd /var/lib/nexus-volumes; cat shop_data/owner blog_data/owner").split() == ["shop", "blog"]
    assert {name: app["not_ready"] for name, app in listed(lab).items()} == {"blog": [], "default": [], "shop": []}
    assert listed(lab)["shop"]["commit"] == shop.git("rev-parse", "--short=12", "HEAD")
    assert "nothing changed" in shop.inv_ok("deploy")
    assert "nothing changed" in lab.deploy()


def test_commands_take_short_names_and_show_the_application(projects: dict[str, Repository], services_lab: Lab) -> None:
    lab, shop = services_lab, projects["shop"]

    def records(*arguments: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in shop.inv(*arguments, "--json").stdout.splitlines()]

    for name, app in (("web", "shop"), ("blog_web", "blog"), ("default_hello", "default")):
        assert [s["app"] for s in json.loads(shop.inv("service.list", "--name", name, "--json").stdout)] == [app]
    assert "did you mean default_hello?" in shop.refusal("service.restart", "hello", "--yes")
    assert "shop_web" in lab.inv("logs", "web").stderr
    assert "shop_data is on w1 already" in shop.inv_ok("volume.move", "data", "w1", "--yes")
    assert {line["app"] for line in records("logs", "web")} == {"shop"}
    assert {event["app"] for event in records("events") if event.get("service") == "blog_db"} == {"blog"}
    series = ("nexus_service_up{", "nexus_balancer_requests_total{")

    def labeled() -> set[str]:
        page("shop")
        lines = [line for line in lab.inv("metrics").stdout.splitlines() if 'service="shop_web",app="shop"' in line]
        return {name for name in series for line in lines if line.startswith(name)}

    eventually(lambda: labeled() == set(series))


def test_domain_of_another_application_is_refused(projects: dict[str, Repository], tmp_path: Path) -> None:
    thief = projects["blog"].clone(tmp_path / "thief")
    thief.commit({"services.yml": definition("blog", domain="shop.lab.test")})
    assert "application shop" in thief.refusal("deploy", "--yes")


def test_environment_has_its_own_secrets_data_and_domain(
    projects: dict[str, Repository], services_lab: Lab, tmp_path: Path
) -> None:
    lab, shop = services_lab, projects["shop"]
    assert "TOKEN" in shop.refusal("deploy", "--env", "staging", "--yes")
    set_token(shop, "other", "--env", "staging")
    shop.inv_ok("deploy", "--env", "staging", "--yes")
    owner = "cat /var/lib/nexus-volumes/shop-staging_data/owner"
    assert (page("staging.shop"), lab.run("w1", owner)) == (page("shop"), "shop-staging\n")
    namesake = shop.clone(tmp_path / "namesake")
    namesake.commit({"services.yml": {"app": "shop-staging", "cluster": ENTRY_POINTS, "services": {}}})
    assert "the environment staging of shop" in namesake.refusal("secrets.unset", "TOKEN")

    lab.inv_ok("app.remove", "shop-staging", "--yes", "--accept-risk", "remove:shop-staging_db")
    assert not [name for name in services(lab) if name.startswith("shop-staging")]
    assert (listed(lab)["shop-staging"]["services"], lab.run("w1", owner)) == ([], "shop-staging\n")
    lab.inv_ok("app.remove", "shop-staging", "--volumes", "--yes")
    assert ("shop-staging" in listed(lab), lab.run("w1", owner, check=False)) == (False, "")
    assert "TOKEN" in shop.refusal("deploy", "--env", "staging", "--yes")


def test_outdated_checkout_scales_one_service_and_deploys_only_on_request(
    projects: dict[str, Repository], services_lab: Lab, tmp_path: Path
) -> None:
    lab, shop = services_lab, projects["shop"]
    outdated, newer = shop.clone(tmp_path / "outdated"), definition("shop")
    newer["services"]["extra"] = {"command": ["sleep", "infinity"]}
    shop.commit({"services.yml": newer, "site/index.html": "shop 2"})
    shop.clone(tmp_path / "ci", "--depth", "1").inv_ok("deploy", "--yes")
    before = published(lab)

    outdated.inv_ok("service.scale", "web", "2", "--yes")
    before["shop_web"]["replicas"] |= {"min": 2, "max": 2}
    assert (published(lab), len(service_hosts(lab, "shop_web")), page("shop")) == (before, 2, "shop 2")

    assert "--accept-risk behind:shop" in outdated.refusal("deploy", "--yes")
    assert published(lab) == before
    outdated.inv_ok("deploy", "--yes", "--accept-risk", "behind:shop")
    assert ("shop_extra" in services(lab), page("shop")) == (False, "shop 1")


def test_change_made_during_the_prompt_is_shown_in_a_new_plan(
    projects: dict[str, Repository], services_lab: Lab, tmp_path: Path
) -> None:
    lab, slow = services_lab, projects["blog"].clone(tmp_path / "slow")
    slow.commit({"site/index.html": "blog 2"})
    terminal, stdin = pty.openpty()
    with (
        (log := tmp_path / "log").open("w") as output,
        subprocess.Popen(
            lab.argv("deploy"), cwd=slow.directory, env=slow.env, stdin=stdin, stdout=output, stderr=output
        ) as run,
    ):
        try:
            eventually(lambda: log.read_text().count("[y/N]") == 1, describe=log.read_text)
            lab.inv_ok("service.maintenance", "blog_web", "on", "--yes")
            os.write(terminal, b"y\n")
            eventually(lambda: log.read_text().count("[y/N]") == 2, describe=log.read_text)
        finally:
            os.write(terminal, b"n\nn\n")
    os.close(terminal)
    os.close(stdin)
    assert (run.returncode, "blog_web is in maintenance" in log.read_text().partition("[y/N]")[2]) == (1, True), (
        log.read_text()
    )
    lab.inv_ok("service.maintenance", "blog_web", "off", "--yes")
    assert page("blog") == "blog 1"


def test_deploys_of_one_application_queue_beside_a_broken_one(projects: dict[str, Repository], tmp_path: Path) -> None:
    """The copies have no Git history, so neither is behind the other."""
    broken = projects["shop"].clone(tmp_path / "broken")
    document = definition("shop")
    document["services"]["crash"] = {"command": ["false"]}
    broken.commit({"services.yml": document})
    first, *copies = (projects["blog"].clone(tmp_path / name) for name in ("first", "one", "two"))
    for copy in (first, *copies):
        shutil.rmtree(copy.directory / ".git")
        (copy.directory / "site/index.html").write_text(copy.directory.name)
    first.inv_ok("deploy", "--yes", "--accept-risk", "unrelated:blog")
    with LoadGenerator(target("blog"), rate=10) as load, ThreadPoolExecutor() as pool:
        failure = pool.submit(broken.refusal, "deploy", "--yes")
        outputs = list(pool.map(lambda copy: copy.inv_ok("deploy", "--yes"), copies))
    assert "shop_crash" in failure.result()
    assert any("waiting:" in output for output in outputs), outputs
    assert (page("blog") in ("one", "two"), load.failed()) == (True, [])
    broken.inv_ok("service.stop", "crash", "--yes")


def test_deploy_that_loses_its_lock_after_publishing_prunes_nothing(
    projects: dict[str, Repository], services_lab: Lab
) -> None:
    lab, blog = services_lab, projects["blog"]
    blog.commit({"site/index.html": "blog 3"})
    before = published(lab)["blog_web"]
    with ThreadPoolExecutor() as pool:
        deploy = pool.submit(blog.refusal, "deploy", "--yes")
        eventually(lambda: published(lab)["blog_web"] != before)
        lab.inv_ok("unlock", "--yes")
        assert "the lock of application blog" in deploy.result()


def test_volume_command_waits_for_the_deploy_of_its_application(projects: dict[str, Repository], services_lab: Lab) -> None:
    lab, blog = services_lab, projects["blog"]
    blog.commit({"site/index.html": "blog 4"})
    lab.run("w1", "mkdir /var/lib/nexus-volumes/blog_unused")
    with ThreadPoolExecutor() as pool:
        deploy = pool.submit(blog.inv_ok, "deploy", "--yes")
        eventually(lambda: lab.consul("m1", f"kv get -keys {keys.APPLICATION_LOCKS}").strip())
        output = lab.inv_ok("volume.remove", "blog_unused", "--yes")
        deploy.result()
    assert "holds the lock of application blog" in output


def test_plain_deploy_skips_a_host_that_is_down(projects: dict[str, Repository], services_lab: Lab) -> None:
    lab = services_lab
    lab.run("m3", "systemctl stop ssh")
    try:
        assert "(skipped)" in lab.inv_ok("deploy", "--yes")
        assert lab.inv("deploy", "--hosts", "all", "--yes").returncode == 1
    finally:
        lab.run("m3", "systemctl start ssh")


def test_new_worker_gets_the_running_version_without_a_checkout(
    projects: dict[str, Repository], services_lab: Lab, tmp_path: Path
) -> None:
    """The hosts' repository has no state directory, and an invalid services.yml. The cache has no sources."""
    lab, served = services_lab, page("blog")
    set_token(projects["blog"], "not deployed yet")
    for name in ("hosts.yml", "known_hosts"):
        shutil.copy(lab.inventory.with_name(name), tmp_path)
    (tmp_path / "services.yml").write_text("services: [")
    (cache := tmp_path / "cache").mkdir()
    for entry in cache_dir(os.environ).iterdir():
        if entry.name != "sources":
            (cache / entry.name).symlink_to(entry)
    hosts, before = Lab(tmp_path / "hosts.yml"), published(lab)
    try:
        hosts.inv_ok(
            "add-worker",
            "127.0.7.7",
            "--yes",
            "--fingerprint",
            fingerprint(lab, "spare"),
            timeout=400,
            env={"NEXUS_CACHE": str(cache)},
        )
    finally:
        for name in ("hosts.yml", "known_hosts"):
            shutil.copy(tmp_path / name, lab.inventory.with_name(name))
    assert published(lab) == before
    projects["blog"].inv_ok("service.scale", "web", "4", "--yes")
    assert "w3" in service_hosts(lab, "blog_web")
    assert served in projects["blog"].inv_ok("service.exec", "web", "--host", "w3", "--", "cat", "/run/source/index.html")
    lab.inv_ok("host.remove", "w3", "--yes", timeout=400)
