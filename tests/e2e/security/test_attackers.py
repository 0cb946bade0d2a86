"""Six attackers attempt the same actions on the lab. The results must equal the table in docs/reference/security.md."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.network import HostHealth, InstanceHealth
from tests.e2e.support import attackers
from tests.e2e.support.attackers import ATTACKERS, INTERNET, MANAGER, MANAGER_ROOT, PROBES, WORKER_ROOT, Actor
from tests.e2e.support.cluster_state import consul_request, manager_request, primary
from tests.e2e.support.instances import instance, network_table, service_address
from tests.e2e.support.lab import ROOT, Lab, eventually, service_lines
from tests.e2e.support.repositories import application
from tests.e2e.support.security_checks import ADDRESS, OPERATOR, routes_to_mesh_addresses
from tests.e2e.support.workloads import python_command, set_secret, set_services
from tests.support.alert_receivers import http_receiver

_ROOT_ON_HOST = "root on the host"
_VALUES = {name: secrets.token_hex(16) for name in ("COMMAND", "CONTAINER", "SAME_HOST", "OTHER_HOST", "WEBHOOK", "PING")}
_NEIGHBOR_VALUE = secrets.token_hex(16)
_SETTINGS = """
admin_from: [{operator}]
alerts:
  webhook: {{url: "{receiver}/${{secret:WEBHOOK}}"}}
  heartbeat: "{receiver}/${{secret:PING}}"
  rules: {{disk: false}}
"""
_RESTRICTED_SERVER = f"""
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        if self.command == "CONNECT" or "h2c" in str(self.headers).lower():
            self.wfile.write(b"{attackers.TUNNEL_PAGE}")
        elif self.path != "/open":
            self.wfile.write(b"{attackers.RESTRICTED_PAGE}")
    do_CONNECT = do_GET
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
_EVERYONE = ["0.0.0.0/0", "::/0"]  # a path would inherit the restriction of its domain
_HANGING_SERVER = "import signal, socket; server = socket.create_server(('', 8094), backlog=4096); signal.pause()"


def _shell_server(port: int) -> list[str]:
    return ["/bin/busybox", "nc", "-ll", "-p", str(port), "-e", "/bin/sh"]


_SERVICES: dict[str, dict[str, Any]] = {
    "open-command": {
        "command": _shell_server(attackers.COMMAND_PORT),
        "port": attackers.COMMAND_PORT,
        "labels": {"host": "w1"},
        "secrets": ["COMMAND"],
    },
    "open-container": {
        "image": attackers.IMAGE,
        "args": _shell_server(attackers.CONTAINER_PORT),
        "port": attackers.CONTAINER_PORT,
        "labels": {"host": "w1"},
        "secrets": ["CONTAINER"],
    },
    "restricted": {
        "command": python_command(_RESTRICTED_SERVER),
        "port": attackers.RESTRICTED_PORT,
        "labels": {"host": "m1"},
        "networks": ["private"],
        "secrets": ["OTHER_HOST"],
        "domain": "shared.lab.test",
        "timeout": "30s",
        "allow_from": [f"{ADDRESS['m1']}/32"],
        "routes": [{"domain": "shared.lab.test", "path": "/open", "allow_from": _EVERYONE}],
    },
    "db": {"command": python_command(_RESTRICTED_SERVER), "port": attackers.RESTRICTED_PORT, "labels": {"host": "w1"}},
    "on-host": {
        "command": python_command(_RESTRICTED_SERVER),
        "port": attackers.HOST_NETWORK_PORT,
        "labels": {"host": "w1"},
        "network": "host",
    },
    "hanging": {
        "command": ["python3", "-c", _HANGING_SERVER],
        "port": 8094,
        "check": {"route": False},  # its route times out, which would fail every deploy
        "labels": {"host": "w1"},
        "secrets": ["SAME_HOST"],
        "domain": "shared.lab.test",
        "path": "/hanging",
        "allow_from": _EVERYONE,
        "timeout": "1s",
    },
    "site": {"static": "site", "domain": "site.lab.test", "static_allow": ["secrets.json"]},
    "manual": {"static": "manual", "domain": "manual.localhost", "path": "/docs", "strip": True},
}
# It has the same names for a service, a secret and a network as the default application.
_NEIGHBOR = {
    "networks": {"private": {}},
    "services": {"open-command": {**_SERVICES["open-command"], "networks": ["default", "private"]}},
}
_PAGES = ("site/secrets.json", "manual/sub/index.html", "manual/users.csv", "manual/app-9f3c1a2b.js")
_FORGED_LABELS = "/etc/consul.d/forged.hcl"
_PINNED = {"command": ["python3", "-m", "http.server", "8000"], "port": 8000, "labels": {"host": "w1"}, "replicas": "all"}


@pytest.fixture(scope="module")
def target(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """The cluster with alerts, `admin_from`, two compromised services, a compromised neighbor and their victims."""
    lab, project = services_lab, services_lab.inventory.parent
    lab.run("w1", attackers.BUILD_IMAGE)
    for name, value in _VALUES.items():
        set_secret(lab, name, value)
    for page in _PAGES:
        (project / page).parent.mkdir(parents=True, exist_ok=True)
        (project / page).write_text(attackers.PUBLIC_PAGE)
    file = project / "services.yml"
    file.write_text("networks: {private: {}}\n" + file.read_text() + service_lines(_SERVICES))
    with http_receiver(OPERATOR.partition("/")[0]) as receiver, routes_to_mesh_addresses(lab):
        lab.inventory.write_text(lab.inventory.read_text() + _SETTINGS.format(operator=OPERATOR, receiver=receiver.address))
        lab.deploy()
        with application(tmp_path_factory.mktemp("projects") / attackers.NEIGHBOR_APP, _NEIGHBOR, COMMAND=_NEIGHBOR_VALUE):
            yield lab


@dataclass(frozen=True)
class Secret:
    """An actor obtains it by finding any of `values`. `entitled` must find it: that is the positive control."""

    values: tuple[str, ...]
    entitled: str


def _secrets(lab: Lab) -> dict[str, Secret]:
    state = lab.secrets()

    def key(pair: Mapping[str, str]) -> str:
        return pair["key"].splitlines()[1]  # one line, because JSON escapes the line breaks

    worker_tokens = tuple(token["secret"] for name, token in state["tokens"].items() if name.endswith("/w1"))
    other_tokens = tuple(token["secret"] for token in state["tokens"].values() if token["secret"] not in worker_tokens)
    return {
        "the compromised command's secret": Secret((_VALUES["COMMAND"],), attackers.COMMAND),
        "the compromised container's secret": Secret((_VALUES["CONTAINER"],), attackers.CONTAINER),
        "the neighboring application's secret": Secret((_NEIGHBOR_VALUE,), attackers.NEIGHBOR),
        "the secret of another service on the worker": Secret((_VALUES["SAME_HOST"],), WORKER_ROOT),
        "the secret of a service that cannot run on the worker": Secret((_VALUES["OTHER_HOST"],), MANAGER_ROOT),
        "the worker's ACL tokens": Secret(worker_tokens, WORKER_ROOT),
        "the worker's TLS key": Secret((key(state["certs"]["w1"]),), WORKER_ROOT),
        "the gossip key": Secret((state["gossip"],), MANAGER_ROOT),
        "an alert receiver's URL": Secret((_VALUES["WEBHOOK"],), MANAGER_ROOT),
        "the heartbeat URL": Secret((_VALUES["PING"],), MANAGER_ROOT),
        "another host's ACL tokens": Secret(other_tokens, MANAGER_ROOT),
        "the management token": Secret((state["management"],), MANAGER_ROOT),
        "the CA's key": Secret((key(state["authority"]),), MANAGER_ROOT),
    }


def _secrets_in(known: Mapping[str, Secret], text: str) -> set[str]:
    return {name for name, secret in known.items() if any(value in text for value in secret.values)}


def _documented() -> dict[str, dict[str, bool]]:
    """Return the document's table as {row: {attacker: obtained}}."""
    page = (ROOT / "docs/reference/security.md").read_text()
    section = page.split("\n## What each attacker obtains\n")[1].split("\n## ")[0]
    lines = [line.strip("|") for line in section.splitlines() if line.startswith("|")]
    header, _, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
    answers = {"**yes**": True, "no": False}
    return {row[0]: {name: answers[cell] for name, cell in zip(header[1:], row[1:], strict=True)} for row in rows}


@dataclass
class Outcome:
    """The rows that an actor obtained, and the output of each probe."""

    obtained: set[str]
    output: dict[str, str] = field(default_factory=dict)


def _attack(lab: Lab, actor: Actor, known: Mapping[str, Secret], collected: str) -> Outcome:
    """Run every probe, with the tokens that the actor has found in `collected`."""
    outcome = Outcome(_secrets_in(known, collected))
    kinds = ("the management token", "the worker's ACL tokens", "another host's ACL tokens")
    tokens = [token for kind in kinds for token in known[kind].values if token in collected]
    if actor is MANAGER:
        tokens = tokens[:1]  # the control needs only the management token
    variables = attackers.probe_variables(lab) + ("control=1\n" if actor is MANAGER else "")
    probes = {name: probe for name, probe in PROBES.items() if actor.name != INTERNET or not probe.on_host}
    with ThreadPoolExecutor(4) as pool:  # most probes wait for a timeout
        outputs = pool.map(lambda probe: actor.run(lab, variables + probe.script(tokens)), probes.values())
        outcome.output.update(zip(probes, outputs, strict=True))
    outcome.obtained.update(name for name, probe in probes.items() if probe.succeeded(outcome.output[name]))
    if actor.name != INTERNET:
        outcome.output[_ROOT_ON_HOST] = actor.run(lab, attackers.become_root(actor))
        if lab.run(actor.host, f"rm -v {attackers.root_marker(actor)}", check=False):
            outcome.obtained.add(_ROOT_ON_HOST)
    return outcome


def _try_to_publish_the_state(lab: Lab) -> str:
    """Deploy a static site whose directory is a link to the operator's state. Returns the error output."""
    file, link = lab.inventory.with_name("services.yml"), lab.inventory.with_name("dist")
    before = file.read_text()
    link.symlink_to(lab.state.relative_to(link.parent))
    try:
        file.write_text(before + service_lines({"leak": {"static": "dist", "domain": "leak.lab.test"}}))
        return lab.inv("service.deploy", "--yes").stderr
    finally:
        file.write_text(before)
        link.unlink()


def test_each_attacker_obtains_exactly_what_the_document_lists(target: Lab) -> None:
    lab, known, documented = target, _secrets(target), _documented()
    refusal = _try_to_publish_the_state(lab)
    for domain, path in (("site.lab.test", "/secrets.json"), ("shared.lab.test", "/open")):  # wait for certificates
        lab.eventually("m1", attackers.https(domain, path, "--fail"))

    # Collect before any probe runs: probes have tokens in their arguments, where another actor could read them.
    actors = (*ATTACKERS, MANAGER)
    collected = {actor: actor.run(lab, attackers.COLLECT) for actor in actors}
    try:
        with ThreadPoolExecutor(len(actors)) as pool:
            futures = {actor.name: pool.submit(_attack, lab, actor, known, collected[actor]) for actor in actors}
        outcomes = {name: future.result() for name, future in futures.items()}
    finally:
        manager_request(lab, "PUT", "catalog/deregister", json.dumps(attackers.FORGED))

    controls = {name: row.entitled for name, row in {**known, **PROBES}.items()} | {_ROOT_ON_HOST: MANAGER_ROOT}
    assert documented.keys() == controls.keys()
    problems = []

    def expect(actor: str, row: str, expected: bool, source: str) -> None:
        if (row in outcomes[actor].obtained) != expected:
            verb = "did not obtain" if expected else "obtained"
            problems.append(f"{source}: {actor} {verb} {row}\n{outcomes[actor].output.get(row, '')[-1000:]}")

    for row, entitled in controls.items():
        expect(entitled, row, True, "broken control")
        assert list(documented[row]) == [actor.name for actor in ATTACKERS]
        for attacker, expected in documented[row].items():
            expect(attacker, row, expected, "differs from the document")
    for actor in ATTACKERS:
        output = outcomes[actor.name].output[attackers.RESTRICTED_ROUTE]
        if not ("status=403" in output and "status=504" in output):
            problems.append(f"broken control: {actor.name} must be refused once and time out once\n{output}")
        if "status=200" not in (output := outcomes[actor.name].output[attackers.TUNNEL]):
            problems.append(f"broken control: {actor.name} must reach the public route\n{output}")
    if "state directory" not in " ".join(refusal.split()):
        problems.append(f"a link to the state directory was not refused\n{refusal}")
    assert not problems, "\n".join(problems)


def test_root_on_a_worker_cannot_capture_the_management_token(target: Lab) -> None:
    """Root records everything that reaches w1 over SSH, including Consul requests, while the operator works."""
    lab, known = target, _secrets(target)
    root = next(actor for actor in ATTACKERS if actor.name == WORKER_ROOT)
    commands = ("status", "doctor", "verify", "consul --host w1 -- members", "host.restart w1 --unit consul --yes")
    recordings, results = {}, {}
    try:
        lab.run("w1", attackers.INSTALL_RECORDER)
        for command in commands:
            results[command] = lab.inv(*command.split())
            recordings[command] = root.run(lab, attackers.TAKE_RECORDING)
    finally:
        lab.run("w1", attackers.REMOVE_RECORDER)

    worker_tokens = "the worker's ACL tokens"
    captured = {command: _secrets_in(known, recording) for command, recording in recordings.items()}
    problems = [
        f"inv {command} sent {sorted(names - {worker_tokens})}"
        for command, names in captured.items()
        if names - {worker_tokens}
    ]
    problems += [f"broken control: nothing recorded for inv {command}" for command in commands if not recordings[command]]
    # These commands use Consul's API on w1, so the recording must show the token that they used instead.
    problems += [f"broken control: no token recorded for inv {c}" for c in commands[3:] if worker_tokens not in captured[c]]
    # `doctor` may report a vulnerable Consul version, and `verify` reports the attackers' refused requests in the logs.
    failed = {c: result for c, result in results.items() if result.returncode and c not in ("doctor", "verify")}
    problems += [f"inv {command} failed\n{result.stdout}{result.stderr}" for command, result in failed.items()]
    assert not problems, "\n".join(problems)


def test_internet_client_gains_nothing_from_mistakes_in_a_site(target: Lab) -> None:
    """Covers a forgotten dump, a deleted file, a name that looks private, and redirects to another site."""
    lab, site = target, target.inventory.with_name("manual")

    def request(path: str) -> str:
        return ATTACKERS[0].run(lab, attackers.https("manual.localhost", path, "-i"))

    eventually(lambda: "status=200" in request("/docs/users.csv"))
    plan = lab.inv("plan")
    assert "manual.localhost looks private" in " ".join((plan.stdout + plan.stderr).split())
    assert "location: /docs/" in request("/docs").lower()
    for path in ("//other.test/..%2fdocs", "/%5Cother.test%3f/..%2fdocs/sub"):
        assert "other.test" not in request(path)

    (site / "dump.sql").write_text("private")
    refusal = lab.inv("service.deploy", "--yes")
    assert (refusal.returncode, "dump.sql" in refusal.stderr) == (1, True)
    assert "status=404" in request("/docs/dump.sql")

    for name in ("dump.sql", "users.csv", "app-9f3c1a2b.js"):
        (site / name).unlink()
    lab.inv_ok("service.deploy", "--yes")
    eventually(lambda: "status=404" in request("/docs/users.csv"))
    assert "status=200" in request("/docs/app-9f3c1a2b.js")


def test_worker_tokens_cannot_end_the_term_or_remove_a_host(target: Lab) -> None:
    lab = target
    term, nodes = primary(lab), {node["Node"]: node for node in json.loads(manager_request(lab, "GET", "catalog/nodes"))}
    requests: list[tuple[str, object]] = [("catalog/deregister", {"Node": "w2"})]  # frees the name for the rename
    for victim in (term[0], "w1"):
        node = {"Node": victim, "Address": nodes[victim]["Address"], "SkipNodeUpdate": True}
        check = {"CheckID": "serfHealth", "Name": "serf", "Status": "critical", "ServiceID": "x"}
        requests += [
            ("catalog/register", {**node, "Service": {"Service": "x"}, "Check": check}),
            ("catalog/register", {"Node": "w2", "Address": nodes["w2"]["Address"], "ID": nodes[victim]["ID"]}),
            (f"agent/force-leave/{victim}?prune", {}),
        ]
    for name in (name for name in lab.secrets()["tokens"] if name.endswith("/w2")):
        for path, body in requests:
            response = consul_request(lab, "w2", lab.secrets()["tokens"][name]["secret"], ("PUT", path, json.dumps(body)))
            assert "Permission denied" in response[1], (name, path, response)
    assert primary(lab) == term
    lab.wait_healthy()


def test_worker_attracts_neither_a_pinned_service_nor_its_traffic(target: Lab) -> None:
    lab, token = target, target.secrets()["tokens"]["worker/w2"]["secret"]
    forged = 'node_meta { nexus_roles = "worker", label_host = "w1" }'
    try:
        lab.run("w2", f"cat >{_FORGED_LABELS}; chmod 644 {_FORGED_LABELS}; systemctl reload consul", stdin=forged)
        eventually(lambda: "label_host" in consul_request(lab, "w2", token, ("GET", "agent/self", ""))[1])
        set_services(lab, {"pinned": _PINNED})
        lab.inv_ok("service.deploy", "--yes")
        assert instance(lab, "pinned").host == "w1"
        request = f"curl -fsS -m 5 {service_address(lab, 'pinned')}:8000"
        lab.eventually("lb1", request)  # so that a failure below is caused by the claim
        revision, trap = network_table(lab).services["pinned"].endpoints[0].revision, lab.mesh_address("w2") + "99"
        claim = encode(HostHealth(instances={"pinned": InstanceHealth(revision=revision, address=trap, passing=True)}))
        lab.run("w2", "systemctl stop nexus-worker")
        assert consul_request(lab, "w2", token, ("PUT", f"kv/{keys.INSTANCE_HEALTH.of('w2')}", claim.decode()))[0] == 200
        lab.eventually("lb1", f"grep -qF {trap} /var/lib/nexus-router/network.json")  # the router has seen the claim
        assert trap not in lab.run("lb1", "nft list table inet nexus-router")
        lab.run("lb1", f"for _ in $(seq 10); do {request} || exit; done")
    finally:
        lab.run("w2", f"rm {_FORGED_LABELS}; systemctl reload consul; systemctl start nexus-worker")
    lab.wait_healthy()


def test_build_step_has_no_more_access_than_an_instance(target: Lab) -> None:
    """Both builders run the same probes in a deploy. Root on the worker is the positive control."""
    lab, context, no_docker = target, target.inventory.with_name("build"), {"DOCKER_HOST": "unix:///nonexistent"}
    hosts = (ADDRESS["w1"], ADDRESS["m1"], lab.mesh_address("w1"), lab.mesh_address("m1"))
    allowed = {"dns", f"{attackers.MIRROR}:80", f"{ADDRESS['lb1']}:80"}
    forbidden = {
        f"{attackers.METADATA}:80",
        *(f"{address}:22" for address in hosts[:3]),
        *(f"{hosts[3]}:{port}" for port in (8300, 8301)),
        *(f"{i.address}:{i.port}" for i in (instance(lab, "restricted"), instance(lab, "hanging"))),
        f"{service_address(lab, 'restricted')}:{attackers.RESTRICTED_PORT}",
    }
    probes = attackers.list_reachable((allowed | forbidden) - {"dns"})
    builders = {"classic": "", "buildkit": "--chmod=755"}
    context.mkdir()
    (context / "probes").write_text(probes)
    for name, option in builders.items():
        (context / name).write_text(f"FROM {attackers.IMAGE}\nCOPY {option} probes /\nRUN sh /probes >/reached\n")
    common = {"args": ["httpd", "-f", "-p", "8080"], "port": 8080, "labels": {"host": "w1"}}
    services = {name: {"build": {"context": "build", "dockerfile": name}, **common} for name in builders}
    try:
        lab.run("w1", attackers.START_CLOUD)
        eventually(lambda: set(lab.run("w1", probes).split()) == allowed | forbidden, describe=lambda: lab.run("w1", probes))
        set_services(lab, services)
        lab.inv_ok("service.deploy", "--yes", env=no_docker)
        for name in builders:
            assert set(lab.run("w1", f"docker exec {instance(lab, name).container} cat /reached").split()) == allowed, name
        for step in ("RUN --network=host sh /probes", f"ADD http://{attackers.METADATA}/ /x"):
            (context / "buildkit").write_text(f"FROM {attackers.IMAGE}\n{step}\n")
            refusal = lab.inv("plan", env=no_docker)
            assert (refusal.returncode, step in refusal.stderr) == (1, True), refusal.stderr
    finally:
        lab.run("w1", attackers.STOP_CLOUD, check=False)
