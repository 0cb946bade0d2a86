"""Additional and published service ports on the lab: reachability, routes to a second port, and the HTTP check."""

from __future__ import annotations

import http.client

import pytest

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from fabfile.lab import demo_services
from tests.e2e.support.instances import service_address
from tests.e2e.support.lab import Lab, eventually, service_host, service_hosts
from tests.e2e.support.security_checks import ADDRESS, scan_from_outside
from tests.e2e.support.workloads import is_serving, python_command, set_services

MEMBER = "lb1"  # a host that has a router, but no instances
OUTSIDER = "spare"  # a host outside the cluster
MAIN, SECOND, UDP, UDP_INTERNAL = 8092, 9092, 9093, 9094  # the command's ports
BOX, BOX_PUBLIC = 8095, 2080  # both map to the container's only port

# Serves HTTP on two ports, and replies to datagrams on two UDP ports.
_PROGRAM = f"""
import http.server as h, os, socket, threading
def web(port, text):
    class C(h.BaseHTTPRequestHandler):
        def do_GET(s):
            s.send_response(200)
            s.end_headers()
            s.wfile.write(text)
        def log_message(s, *a): pass
    h.ThreadingHTTPServer(("", port), C).serve_forever()
def echo(port):
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.bind(("", port))
    while True:
        udp.sendto(b"pong", udp.recvfrom(9)[1])
for run in ((echo, {UDP}), (echo, {UDP_INTERNAL}), (web, {SECOND}, b"second"), (web, int(os.environ["PORT"]), b"first")):
    threading.Thread(target=run[0], args=run[1:]).start()
"""
_PING_UDP = """
import socket, sys
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.settimeout(5)
udp.sendto(b"ping", (sys.argv[1], int(sys.argv[2])))
assert udp.recv(9) == b"pong"
"""
MULTIPORT = {
    "command": python_command(_PROGRAM),
    "port": MAIN,
    "ports": [SECOND, f"{UDP_INTERNAL}/udp"],
    "publish": [f"{UDP}/udp"],
    "check": "/",
    "domain": "first.lab.test",
    "routes": [{"domain": "second.lab.test", "port": SECOND}],
}
BOXED = {
    "image": demo_services.DEMO_IMAGE,
    "port": BOX,
    "target_port": 8081,
    "publish": [f"{BOX_PUBLIC}:8081"],
    "check": "/health",
}


_SERVE_PORT_NUMBERS = """
for p in 7000 7001 7002 7100 7101; do /bin/busybox mkdir /$p; echo $p >/$p/index.html; /bin/busybox httpd -p $p -h /$p; done
exec /bin/busybox httpd -f -p 8081 -h /www
"""
RANGED = {
    "image": demo_services.DEMO_IMAGE,
    "args": ["/bin/busybox", "sh", "-c", _SERVE_PORT_NUMBERS],
    "port": 8097,
    "target_port": 8081,
    "ports": ["6000-6002:7000-7002"],
    "publish": ["6100-6101:7100-7101"],
}
# Like Django and Rails, responds with 400 to an unknown Host header and redirects HTTP to HTTPS.
_STRICT_SERVER = """
import http.server as h, os
class C(h.BaseHTTPRequestHandler):
    def do_GET(s):
        known = s.headers["Host"] == "strict.lab.test"
        s.send_response(400 if not known else 200 if s.headers["X-Forwarded-Proto"] == "https" else 301)
        s.send_header("Location", "https://" + s.headers["Host"])
        s.end_headers()
    def log_message(s, *a): pass
h.ThreadingHTTPServer(("", int(os.environ["PORT"])), C).serve_forever()
"""


STRICT = {"command": python_command(_STRICT_SERVER), "port": 8090, "check": "/", "domain": "strict.lab.test"}


@pytest.fixture(scope="module")
def ports_lab(services_lab: Lab) -> Lab:
    """The lab with this module's services. Also asserts that the plan lists the ports that it opens."""
    set_services(services_lab, {"multiport": MULTIPORT, "box": BOXED, "ranged": RANGED, "strict": STRICT})
    plan = services_lab.inv("plan").stdout
    assert f"+ multiport: opens {UDP}/udp to everyone" in plan
    assert f"+ box: opens {BOX_PUBLIC}/tcp to everyone" in plan
    services_lab.inv_ok("service.deploy", "--yes")
    return services_lab


def fetch_ports(lab: Lab, origin: str, address: str, *ports: int) -> list[str]:
    urls = " ".join(f"http://{address}:{port}/" for port in ports)
    return lab.run(origin, f"curl -sf -m 5 -w ' ' {urls}", check=False).split()


def is_udp_reachable(lab: Lab, origin: str, address: str, port: int) -> bool:
    output = lab.run(origin, f"python3 - {address} {port} 2>/dev/null && echo yes", check=False, stdin=_PING_UDP)
    return output == "yes\n"


def test_only_published_command_ports_are_open_outside_cluster(ports_lab: Lab) -> None:
    [host] = service_hosts(ports_lab, "multiport")
    addresses = {MEMBER: service_address(ports_lab, "multiport"), OUTSIDER: ADDRESS[host]}
    eventually(lambda: fetch_ports(ports_lab, MEMBER, addresses[MEMBER], MAIN, SECOND) == ["first", "second"])
    assert scan_from_outside(ports_lab, (MAIN, SECOND), (host,)) == set()
    reachable = {
        origin: [port for port in (UDP, UDP_INTERNAL) if is_udp_reachable(ports_lab, origin, address, port)]
        for origin, address in addresses.items()
    }
    assert reachable == {MEMBER: [UDP, UDP_INTERNAL], OUTSIDER: [UDP]}


def test_only_published_container_port_is_open_outside_cluster(ports_lab: Lab) -> None:
    """The service port and the published port lead to the same container port."""
    [host] = service_hosts(ports_lab, "box")
    eventually(lambda: "container" in fetch_ports(ports_lab, MEMBER, service_address(ports_lab, "box"), BOX))
    assert scan_from_outside(ports_lab, (BOX, BOX_PUBLIC), (host,)) == {(host, BOX_PUBLIC)}


def test_second_domain_is_routed_to_second_port(ports_lab: Lab) -> None:
    def response(domain: str) -> bytes:
        target = LoadTarget("127.0.7.6", domain)
        try:
            return fetch(target, make_tls_context(target))[1]
        except (OSError, http.client.HTTPException) as error:
            return repr(error).encode()

    for domain, text in (("first.lab.test", b"first"), ("second.lab.test", b"second")):
        eventually(lambda d=domain, t=text: response(d) == t, describe=lambda d=domain: response(d))  # type: ignore[misc]


def test_port_ranges_are_mapped_from_first_to_last_port(ports_lab: Lab) -> None:
    """Each host port maps to its own container port. Only the published range is open outside the cluster."""
    lab, host, internal, public = ports_lab, service_host(ports_lab, "ranged"), (6000, 6001, 6002), (6100, 6101)
    eventually(lambda: fetch_ports(lab, MEMBER, service_address(lab, "ranged"), *internal) == ["7000", "7001", "7002"])
    eventually(lambda: fetch_ports(lab, OUTSIDER, ADDRESS[host], *public) == ["7100", "7101"])
    assert scan_from_outside(lab, (*internal, *public), (host,)) == {(host, port) for port in public}


def test_http_check_sends_service_domain_and_https_header(ports_lab: Lab) -> None:
    """A program that rejects unknown hosts and plain HTTP becomes healthy."""
    assert len(service_hosts(ports_lab, "strict")) == 1
    eventually(lambda: is_serving(LoadTarget("127.0.7.6", "strict.lab.test")))
