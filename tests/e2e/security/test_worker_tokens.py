"""Root on a worker tries to steer the cluster with its tokens, its Consul configuration and its health report."""

from __future__ import annotations

import json

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.network import HostHealth, InstanceHealth
from tests.e2e.support.cluster_state import consul_request, manager_request, primary
from tests.e2e.support.instances import instance, network_table, service_address
from tests.e2e.support.lab import Lab, eventually, extra_services, service_lines

_FORGED_LABELS = "/etc/consul.d/forged.hcl"
_PINNED = {"command": ["python3", "-m", "http.server", "8000"], "port": 8000, "labels": {"host": "w1"}, "replicas": "all"}


def test_worker_tokens_cannot_end_the_term_or_remove_a_host(services_lab: Lab) -> None:
    lab = services_lab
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


def test_worker_attracts_neither_a_pinned_service_nor_its_traffic(services_lab: Lab) -> None:
    lab, token = services_lab, services_lab.secrets()["tokens"]["worker/w2"]["secret"]
    forged = 'node_meta { nexus_roles = "worker", label_host = "w1" }'
    try:
        lab.run("w2", f"cat >{_FORGED_LABELS}; chmod 644 {_FORGED_LABELS}; systemctl reload consul", stdin=forged)
        eventually(lambda: "label_host" in consul_request(lab, "w2", token, ("GET", "agent/self", ""))[1])
        with extra_services(lab, service_lines({"pinned": _PINNED})):
            assert instance(lab, "pinned").host == "w1"
            revision, trap = network_table(lab).services["pinned"].endpoints[0].revision, lab.mesh_address("w2") + "99"
            claim = encode(HostHealth(instances={"pinned": InstanceHealth(revision=revision, address=trap, passing=True)}))
            lab.run("w2", "systemctl stop nexus-worker")
            assert consul_request(lab, "w2", token, ("PUT", f"kv/{keys.health_key('w2')}", claim.decode()))[0] == 200
            lab.eventually("lb1", f"grep -qF {trap} /var/lib/nexus-router/network.json")  # the router has seen the claim
            assert trap not in lab.run("lb1", "nft list table inet nexus-router")
            lab.run("lb1", f"for _ in $(seq 10); do curl -fsS -m 5 {service_address(lab, 'pinned')}:8000 || exit; done")
    finally:
        lab.run("w2", f"rm {_FORGED_LABELS}; systemctl reload consul; systemctl start nexus-worker")
    lab.wait_healthy()
