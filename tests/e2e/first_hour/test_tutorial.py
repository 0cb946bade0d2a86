"""Follow docs/tutorial.md on three new hosts. `pytest -s` prints the real output, for updating the page."""

from __future__ import annotations

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from fabfile.lab import compose
from tests.e2e.support.lab import ROOT, Lab, eventually
from tests.e2e.support.new_user import BALANCER_ADDRESS, DOMAIN, SHOWN_DOMAIN, NewUser, new_user
from tests.e2e.support.postgres_image import provide_substitute
from tests.support.walkthrough import Command, File, output_matches, read_steps

ADDRESSES = {"HOST1": BALANCER_ADDRESS, "HOST2": "127.0.7.1", "HOST3": "127.0.7.4"}
NODES = ("lb1", "m1", "w1")
FIRST_SERVER = compose.container_name(NODES[0])


def service(user: NewUser, name: str) -> dict[str, Any]:
    user.attempt("nexus service.list --json >~/services.json 2>/dev/null")
    return next(entry for entry in json.loads((user.home / "services.json").read_text()) if entry["name"] == name)


def web_hosts(user: NewUser) -> list[str]:
    """Return the host of each passing instance of `web`."""
    return sorted(service(user, "web")["hosts"])


def run_until_shown(user: NewUser, command: Command, exit_code: int) -> str:
    """Repeat a command while the cluster settles, and return its last output."""
    deadline = time.monotonic() + 90
    while True:
        code, output = user.attempt(command.script)
        if (code == exit_code and output_matches(command.output, output)) or time.monotonic() > deadline:
            assert code == exit_code, output
            return output
        time.sleep(3)


def power_off_during(user: NewUser, command: Command) -> str:
    """Power off the first server while the command runs. It has the database's leader and the upload: the worst case."""
    eventually(lambda: '"can_take_over": true' in user.attempt("nexus status --json")[1])
    assert service(user, "files")["hosts"] == ["host1"]
    assert web_hosts(user) == ["host1", "host2", "host3"]
    database = service(user, "db")["database"]
    [member] = (member["name"] for member in database["members"] if member["host"] == "host1")
    assert database["leader"] == member
    log = user.home / "failover.log"
    with ThreadPoolExecutor() as pool:
        loop = pool.submit(user.run, command.script)
        eventually(lambda: log.exists() and log.read_text().count("visitor") >= 3)
        user.docker.run("kill", FIRST_SERVER)
        return loop.result()


def perform(user: NewUser, command: Command) -> str:
    """Do what the prose before a command asks for, then run the command and return its output."""
    match command.marks:
        case ():
            return user.run(command.script)
        case ("variables",):
            assert re.findall(r"(?m)^(\w+)=", command.script) == [*ADDRESSES, "DOMAIN"]
            return ""
        case ("power-off",):
            return power_off_during(user, command)
        case ("await-standby",):
            return run_until_shown(user, command, exit_code=0)
        case ("await-replacement",):
            eventually(lambda: sum(host != "host1" for host in web_hosts(user)) == 3, 120)
            return run_until_shown(user, command, exit_code=1)
        case ("power-on",):
            user.docker.run("start", FIRST_SERVER)
            return run_until_shown(user, command, exit_code=0)
    raise AssertionError(f"unknown test comment: {command.marks}")


def test_tutorial_works_as_written(fresh_lab: Lab, tmp_path: Path) -> None:
    differences = []
    with new_user(fresh_lab, tmp_path, NODES, **ADDRESSES) as user:
        for node in NODES:
            provide_substitute(user.docker, node)
        for step in read_steps((ROOT / "docs/tutorial.md").read_text()):
            if isinstance(step, File):
                (user.directory / step.name).write_text(step.content.replace(SHOWN_DOMAIN, DOMAIN))
            elif not output_matches(step.output, output := perform(user, step)):
                differences.append(f"$ {step.script}shown:\n{step.output}real:\n{output}")
    stored = (tmp_path / "stored.log").read_text().splitlines()
    assert len(stored) > len((tmp_path / "responses.log").read_text().splitlines()), "the database lost visits"
    assert not differences, "\n\n".join(differences)
