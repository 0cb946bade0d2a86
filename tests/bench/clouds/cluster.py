"""Create the cluster of bench.clouds: one host with all roles in each cloud, a DNS server and a Wagtail site."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from fabfile.lab import engine, keys, nodes
from fabfile.lab.compose import CLOUD_NODES, ORACLE_NODE, ROUTER, container_name
from tests.bench.change import django_site
from tests.bench.harness import tools
from tests.bench.harness.measure import Progress
from tests.e2e.support import public_dns
from tests.e2e.support.baseline import program_settings
from tests.e2e.support.lab import KEEP, Lab

_NODES = {node.name: node for node in CLOUD_NODES}
ADDRESSES = {name: _NODES[name].cluster for name in ("m1", "m2", "m3")}
DNS_SERVER = _NODES[public_dns.NODE].cluster
DOMAIN = f"site.{public_dns.ZONE}"
WORK = tools.WORK / "clouds"
SITE = WORK / "site"
_SERVICE = {
    "source": "./site",
    "command": ["python3", "app/serve.py"],
    "port": 8080,
    "check": {"http": django_site.URL_PATH},
    "replicas": 3,
    "memory": "240M",  # two fit on a small host
    "domain": DOMAIN,
}
_REMOVE_NAT = "nft flush chain ip router postrouting && nft insert rule ip router forward accept"


def hosts_file(state: Path = nodes.STATE_DIRECTORY) -> str:
    """Return hosts.yml without the `dns` key. `state` is the lab's state directory."""
    defaults = {
        "user": "root",
        "key": str(keys.key_file(state)),
        "known_hosts": str(keys.known_hosts_file(state)),
        "ssh_config": "none",
    }
    hosts = {
        name: {
            "ssh": _NODES[name].ssh,
            "public": address,
            "roles": ["manager", "worker", "loadbalancer"],
            "firewall_coexist": name == ORACLE_NODE,
        }
        for name, address in ADDRESSES.items()
    }
    return yaml.safe_dump({"cluster": "lab", "defaults": defaults, "hosts": hosts})


@contextmanager
def deployed_cluster(progress: Progress) -> Iterator[Lab]:
    """Replace the lab and deploy the cluster. Removes the lab afterwards, unless NEXUS_LAB_KEEP is set.

    Raises:
        NexusError, AssertionError: A step failed.
    """
    WORK.mkdir(mode=0o700, parents=True, exist_ok=True)
    lab = Lab(WORK / "hosts.yml", verbose=False)
    try:
        _replace_nodes(lab, progress)
        django_site.build(SITE, "m1", progress)
        django_site.set_version(SITE, "1")
        (WORK / "services.yml").write_text(json.dumps({"services": {"site": _SERVICE}}))
        with public_dns.dns_server(lab, DNS_SERVER) as server:
            lab.inventory.write_text(hosts_file() + server.inventory_line() + program_settings(WORK, current_caddy=True))
            server.store_key()
            progress("bench.clouds: deploying")
            progress(lab.inv_ok("deploy", "--yes", timeout=900))
            yield lab
    finally:
        if not KEEP:
            nodes.down(progress)


def _replace_nodes(lab: Lab, progress: Progress) -> None:
    nodes.down(progress)
    for state in (lab.state, nodes.STATE_DIRECTORY.parent / "lab"):  # of the clusters on the removed nodes
        shutil.rmtree(state, ignore_errors=True)
    nodes.up(progress, clouds=True)
    lab.run(ROUTER, _REMOVE_NAT)  # every load balancer needs a public address
    small = [container_name(name) for name in ADDRESSES if name != ORACLE_NODE]
    docker = engine.ensure_engine(nodes.STATE_DIRECTORY, progress)
    docker.run("update", "--memory=1g", "--memory-swap=1g", "--cpus=1", *small)
