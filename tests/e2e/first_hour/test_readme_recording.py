"""Run the README's commands on new hosts. With NEXUS_DRAWINGS set, this records demo.svg."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.text import Text

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from tests.e2e.support.lab import Lab
from tests.e2e.support.new_user import BALANCER_ADDRESS, DOMAIN, NewUser, new_user
from tests.support.terminal_recording import excerpt, render_svg, run_in_terminal

SITE = LoadTarget(BALANCER_ADDRESS, DOMAIN)


@pytest.fixture
def user(fresh_lab: Lab, tmp_path: Path) -> Iterator[NewUser]:
    """A user in an application's directory, who has logged in to the servers before."""
    with new_user(fresh_lab, tmp_path) as created:
        (tmp_path / ".ssh/known_hosts").write_text(fresh_lab.inventory.with_name("known_hosts").read_text())
        created.directory = tmp_path / "shop"
        (created.directory / "pages").mkdir(parents=True)
        (created.directory / "pages/index.html").write_text("<h1>Hello</h1>\n")
        (created.directory / "Procfile").write_text("web: python3 -m http.server --directory pages $PORT\n")
        yield created


def record(user: NewUser, command: str, start: str = "", end: str = "") -> list[Text]:
    """Run a command. Return its output from the first line that matches `start` to the last one that matches `end`."""
    code, screen = run_in_terminal(command.split(), user.env, user.directory, timeout=400, confirm=True)
    print(f"$ {command}\n{screen}", flush=True)
    assert code == 0
    return excerpt(command, screen.replace(f"{user.directory}/", "").replace(f"{user.home}/", "~/"), start, end)


def test_init_deploy_growth_and_drill_in_a_terminal(user: NewUser) -> None:
    init = record(
        user,
        f"nexus init root@{BALANCER_ADDRESS} root@127.0.7.2 root@127.0.7.3 --domain {DOMAIN}",
        "^host +system",
        "^Write",
    )
    deploy = record(user, "nexus deploy --hosts all", "^cluster shop")
    assert f"  web  https://{DOMAIN}/" in [line.plain for line in deploy]
    assert any("changed, verified" in line.plain for line in deploy)
    grow = record(user, "nexus add-worker 127.0.7.4", "^cluster shop")
    assert "127.0.7.4" in (user.directory / "hosts.yml").read_text()
    assert b"Hello" in fetch(SITE, make_tls_context(SITE))[1]
    drill = record(user, "nexus chaos.kill-service --yes", "PASS", "p99")
    assert any(" sent, 0 failed" in line.plain for line in drill)
    if directory := os.environ.get("NEXUS_DRAWINGS"):
        lines = [*init, Text(), *deploy, Text(), *grow, Text(), *drill]
        (Path(directory) / "demo.svg").write_text(render_svg(lines), encoding="utf-8")
