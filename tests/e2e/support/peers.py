"""Copy artifacts between hosts with the agents' subcommands. No service uses them, so the delivery agent stays out of it."""

from __future__ import annotations

import hashlib
import json
import os
import shlex

from fabfile.session.facts.paths import AGENT_ZIPAPP
from nexus_agents.common.packet_mark import PERMIT_MARK
from nexus_agents.delivery.store import ROOT, version_path
from nexus_agents.protocol.codec import decode, encode
from nexus_agents.protocol.delivery import Artifact, ArtifactKind
from nexus_agents.protocol.image_content import content_digest
from nexus_agents.protocol.peers import Fetch, Fetches, FetchEvent, Grant, Grants, Origin
from nexus_agents.protocol.source_manifest import FILE, Entry, encode_manifest
from tests.e2e.support.lab import Lab

TICKET = "0123456789abcdef"
BASE_BYTES = 4_000_000
# Python code. Like an agent or a determined attacker, it sets the mark if it may.
CONNECT = f"""
import contextlib, socket, sys
def connect(address, port):
    channel = socket.socket()
    with contextlib.suppress(PermissionError):
        channel.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, {PERMIT_MARK})
    channel.settimeout(5)
    channel.connect((address, int(port)))
    channel.settimeout(30)
    return channel
"""
_REQUEST = r"""
try:
    channel = connect(*sys.argv[1:3])
    channel.sendall("{} HTTP/1.0\r\nAuthorization: Bearer {}\r\n\r\n".format(*sys.argv[3:]).encode())
    print(int(channel.makefile("rb").read()[9:12] or 0))
except OSError:
    print(0)
"""


def request_command(address: str, port: int, method_and_path: str, token: str) -> str:
    """Return a shell command that prints the status of an HTTP request, or 0 without a response."""
    return shlex.join(["python3", "-Ic", f"exec({CONNECT + _REQUEST!r})", address, str(port), method_and_path, token])


def _address(lab: Lab, node: str) -> str:
    """Return a node's mesh address, even if another operator has deployed it."""
    return lab.run(node, "systemctl show -P Listen nexus-peer.socket").partition(":")[0]


def grant(lab: Lab, origin: str, artifact: Artifact, receiver: str) -> None:
    grants = Grants((Grant(artifact=artifact, ticket=TICKET, addresses=(_address(lab, receiver),)),))
    lab.run(origin, f"python3 -I {AGENT_ZIPAPP} grant", stdin=encode(grants).decode())


def fetch(lab: Lab, host: str, artifact: Artifact, *origins: str, prefix: str = "") -> FetchEvent:
    """Return the final event. `prefix` precedes the command."""
    listed = tuple(Origin(host=name, address=_address(lab, name), ticket=TICKET) for name in origins)
    request = encode(Fetches((Fetch(artifact=artifact, origins=listed),))).decode()
    return decode(FetchEvent, lab.run(host, f"{prefix} python3 -I {AGENT_ZIPAPP} fetch", stdin=request).splitlines()[-1])


def copy(lab: Lab, artifact: Artifact, origin: str, receiver: str) -> int:
    """Grant and fetch, which must succeed. Returns the bytes received."""
    grant(lab, origin, artifact, receiver)
    event = fetch(lab, receiver, artifact, origin)
    assert event.origin == origin, (event, lab.run(origin, "journalctl -n 30 -u 'nexus-peer*'"))
    return event.received


def create_site(lab: Lab, host: str) -> Artifact:
    """Create static files with one random page."""
    page = os.urandom(8).hex()
    manifest = encode_manifest([Entry("index.html", FILE, len(page), hashlib.sha256(page.encode()).hexdigest())])
    checksum = hashlib.sha256(manifest).hexdigest()
    site = Artifact(ArtifactKind.STATIC, f"copied/{checksum}", checksum)
    path = version_path(site, ROOT)
    script = f"mkdir -p {path} && cd {path} && printf {page} >index.html && cat >../.{checksum}.manifest"
    lab.run(host, script, stdin=manifest.decode())
    return site


def create_image(lab: Lab, host: str, base: Artifact | None = None) -> Artifact:
    """Create an image with BASE_BYTES of random data, or add a small layer with the file /added to `base`."""
    if base:
        script = f"c=$(docker create {base.name} x); echo $c >added; docker cp added $c:/; docker commit $c; docker rm $c"
    else:
        script = f"head -c {BASE_BYTES} /dev/urandom >data; tar c data | docker import -"
    output = lab.run(host, f"set -e; systemctl start docker; cd $(mktemp -d); {script}")
    [image] = (word for word in output.split() if word.startswith("sha256:"))
    return name_image(lab, host, image)


def name_image(lab: Lab, host: str, image: str) -> Artifact:
    """Tag an image on a host like one that a deploy has uploaded."""
    name = "nexus.invalid/copied:" + content_digest(json.loads(lab.run(host, f"docker image inspect {image}"))[0])
    lab.run(host, f"docker tag {image} {name}")
    return Artifact(ArtifactKind.IMAGE, name, name)


def check_layer_reuse(lab: Lab, origin: str, receiver: str) -> None:
    """Assert that only missing layers travel, and that the receiver can use and serve the resulting image."""
    base = create_image(lab, origin)
    image = create_image(lab, origin, base)
    assert copy(lab, base, origin, receiver) > BASE_BYTES
    assert copy(lab, image, origin, receiver) < BASE_BYTES / 100
    read = f"c=$(docker create {image.name} x) && docker export $c | tar xO data added | cksum && docker rm $c >/dev/null"
    assert lab.run(receiver, read) == lab.run(origin, read)
    lab.run(origin, f"docker image rm {image.name} {base.name}")
    assert copy(lab, image, receiver, origin) > BASE_BYTES
