"""The health reports and alerts of a replicated database, `postgres.psql` and `postgres.switchover`."""

from __future__ import annotations

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.e2e.support.dashboard import dashboard
from tests.e2e.support.inbox import OPERATOR, Inbox
from tests.e2e.support.lab import ROOT, eventually, services
from tests.e2e.support.postgres import CLIENT, SECONDS, Postgres, Writer
from tests.support.alert_receivers import http_receiver
from tests.support.dashboard_client import DashboardClient
from tests.support.terminal_recording import run_in_terminal


def members(database: Postgres) -> dict[str, dict[str, Any]]:
    return {member["host"]: member for member in services(database.lab)["db"]["database"]["members"]}


def database_problems(database: Postgres) -> list[str]:
    return [problem for problem in database.lab.status()["problems"] if problem.startswith(("database", "service db"))]


def test_reports_show_one_database(database: Postgres) -> None:
    lab = database.lab
    eventually(lambda: not database_problems(database), SECONDS)
    [db] = [service["database"] for service in lab.status()["services"] if service["name"].startswith("db")]
    assert (db["writable"], db["leader"]) == (True, members(database)[database.leader()]["name"])
    assert sorted(member["synchronous"] for member in db["members"] if member["lag_bytes"] is not None) == [False, True]
    assert "PASS  each replicated database" in lab.inv("verify").stdout
    findings = json.loads(lab.inv("doctor", "--json").stdout)["findings"]
    advice = [finding["text"] for finding in findings if finding["check"] not in ("instance", "logs")]  # earlier faults
    assert not any(member["name"] in text for member in db["members"] for text in advice), advice


def test_psql_reaches_the_leader_as_owner_or_superuser(database: Postgres) -> None:
    lab, query = database.lab, "select current_user, pg_is_in_recovery()"
    argv = lab.argv("postgres.psql", "--", "-At")
    assert subprocess.check_output(argv, cwd=ROOT, env=lab.env(), input=query, text=True, timeout=SECONDS) == "app|f\n"
    argv = lab.argv("postgres.psql", "db", "--admin", "--", "-Atc", query)
    code, screen = run_in_terminal(argv, lab.env(), ROOT, SECONDS, confirm=True)
    assert (code, "nexus_admin|f" in screen) == (0, True), screen
    failed = lab.inv("postgres.psql", "--", "-c", "select 1/0")
    assert (failed.returncode, "division by zero" in failed.stderr) == (1, True)


def test_switchover_keeps_every_row_and_the_dashboard_follows(database: Postgres) -> None:
    lab = database.lab
    with Writer(database, ["w1"]) as writer, dashboard(lab) as link:
        client = DashboardClient(link)
        client.log_in()
        standbys = {m["synchronous"]: host for host, m in members(database).items() if m["role"] == "standby"}
        assert "only the synchronous" in lab.inv("postgres.switchover", "--to", standbys[False], "--yes").stderr
        lab.inv_ok("postgres.switchover", "--yes", timeout=SECONDS)
        assert database.leader() == standbys[True]
        assert "already" in lab.inv_ok("postgres.switchover", "db", "--to", standbys[True])
        writer.wait_for_rows()
        eventually(lambda: f"on {standbys[True]}: leader" in client.page(), 60, client.page)
    assert not writer.missing()
    assert "postgres.switchover" in lab.inv_ok("audit", "--json")


def test_proxy_waits_until_the_new_leader_is_promoted(database: Postgres) -> None:
    lab, (leader, standby, _) = database.lab, database.nodes_by_role()
    signal_recovery = "pkill -{} -f '^postgres: .*startup'"
    has_leader_key = "import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:8008/primary').status)"
    psql = "PGPASSWORD=$POSTGRES_PASSWORD psql -XAt -h db -U app -c 'SELECT pg_is_in_recovery()'"
    candidate = database.in_member(standby, "printenv", "NEXUS_SERVICE").strip()
    lab.run(standby, signal_recovery.format("STOP"))
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(database.in_member, leader, "patronictl", "switchover", "--force", "--candidate", candidate)
            eventually(lambda: bool(database.in_member(standby, "python3", "-c", has_leader_key)), SECONDS)
            # The attempts span several of the proxy's checks.
            answers = database.in_member(standby, "sh", "-c", f"for _ in 1 2 3 4 5; do {psql}; sleep 0.5; done")
        finally:
            lab.run(standby, signal_recovery.format("CONT"))
    assert answers == ""
    assert database.leader() == standby
    assert database.sql("SELECT pg_is_in_recovery()") == "f"


def test_paused_failover_is_a_problem_until_the_next_deploy(database: Postgres) -> None:
    database.in_member("w1", "patronictl", "pause", "--wait")
    try:
        eventually(lambda: database_problems(database) == ["database db: automatic failover is paused"])
    finally:
        database.deploy()
    eventually(lambda: not database_problems(database))


def test_other_services_deploy_while_a_standby_is_missing(database: Postgres) -> None:
    lab, host = database.lab, "w1" if database.leader() == "w2" else "w2"
    try:
        with database.powered_off(host):
            eventually(lambda: members(database)[host]["state"] == "host-down", SECONDS)
            assert "is missing a member" in database.deploy(extra={**CLIENT, "replicas": 1, "stop_timeout": "1s"})
            [problem] = database_problems(database)
            assert "missing a standby" in problem
            assert f"{host}, which is down" in lab.inv("postgres.switchover", "--yes").stderr
            assert lab.inv("postgres.psql", "--", "-Atc", "select 1").stdout == "1\n"
    finally:
        database.wait_ready()
        database.deploy()


def test_alerts_report_a_missing_standby_and_then_the_outage(database: Postgres) -> None:
    lab, inventory = database.lab, database.lab.inventory.read_text()
    standby, other = ("w1", "w2") if database.leader() == "w2" else ("w2", "w1")
    with http_receiver(OPERATOR) as posted:
        inbox = Inbox(lab, posted, [], host="m2")
        alerts = {"webhook": {"url": f"{posted.address}/hook"}, "rules": {"service_short": "20s"}}
        try:
            lab.inventory.write_text(f"{inventory}alerts: {json.dumps(alerts)}\n")
            lab.deploy()
            database.wait_converged()
            with database.powered_off(standby):
                inbox.wait_for("database db is missing a standby")
                assert not inbox.matching("has no leader")
                with database.powered_off(other):
                    inbox.wait_for("database db has no leader that takes writes")
            database.wait_ready()
            inbox.wait_for("database db takes writes again", "database db is no longer missing")
        finally:
            lab.inventory.write_text(inventory)
            database.wait_converged()
            lab.deploy()
