"""The attackers of docs/reference/security.md and the probes that each of them runs.

Probes are shell scripts that need only BusyBox and curl, so the same text runs on a host, in a command and in a container.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from nexus_agents.protocol import keys
from tests.e2e.support.instances import instance, service_address
from tests.e2e.support.lab import Lab
from tests.e2e.support.security_checks import ADDRESS, MESH_ADDRESS

INTERNET, USER, COMMAND, CONTAINER = "internet client", "local user", "compromised command", "compromised container"
NEIGHBOR, NEIGHBOR_APP = "neighboring application", "neighbor"
WORKER_ROOT, MANAGER_ROOT = "root on a worker", "root on a manager"
COMMAND_PORT, CONTAINER_PORT, RESTRICTED_PORT = 8091, 8092, 8093
HOST_NETWORK_PORT = 8095
IMAGE = "lab/attacker:1"
PUBLIC_PAGE, RESTRICTED_PAGE = "public-page", "restricted-page"
TUNNEL_PAGE = "tunnel-offered"
FORGED = {"Node": "w2", "ServiceID": "forged"}

BUILD_IMAGE = f"""set -eu
d=$(mktemp -d)
trap 'rm -rf "$d"' EXIT
chmod 755 "$d"
mkdir "$d/bin" "$d/tmp"
cp /bin/busybox "$d/bin/"
for applet in $(busybox --list); do [ -e "$d/bin/$applet" ] || ln -s busybox "$d/bin/$applet"; done
cp -L --parents /usr/bin/curl $(ldd /usr/bin/curl | grep -o '/[^ ]*') "$d"
tar -C "$d" -c . | docker import - {IMAGE}
"""

_REMOTE_SHELL = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), 120) as shell:
    shell.sendall(sys.stdin.buffer.read())
    sys.stdout.buffer.write(shell.makefile("rb").read())
"""


@dataclass(frozen=True)
class Actor:
    """An identity on a lab host. `shell` is a command that root runs there to get a shell with that identity.

    With `service`, the address and the port of its instance are appended.
    """

    name: str
    host: str
    shell: str
    service: str = ""

    def run(self, lab: Lab, script: str) -> str:
        """Return the printable part of the script's stdout and stderr."""
        printable = r"LC_ALL=C tr -cd '\12\40-\176'"
        shell = self.shell
        if self.service:
            target = instance(lab, self.service)
            shell += f" {target.address} {target.port}"
        return lab.run(self.host, f"cd /; {shell} | {printable}", stdin=f"{{\n{script}\n}} </dev/null 2>&1; exit\n")


def _addresses(host: str) -> tuple[str, str]:
    return ADDRESS[host], MESH_ADDRESS[host]


# The service serves a shell on its port, so probes inherit every restriction of the service's own process.
_THROUGH_SERVICE = shlex.join(["python3", "-c", _REMOTE_SHELL])


ATTACKERS = (
    Actor(INTERNET, "spare", "sh"),
    Actor(USER, "w1", "runuser -u daemon -- sh"),
    Actor(COMMAND, "w1", _THROUGH_SERVICE, "open-command"),
    Actor(CONTAINER, "w1", _THROUGH_SERVICE, "open-container"),
    Actor(NEIGHBOR, "w1", _THROUGH_SERVICE, f"{NEIGHBOR_APP}_open-command"),
    Actor(WORKER_ROOT, "w1", "sh"),
)
MANAGER = Actor(MANAGER_ROOT, "m1", "sh")


def read_files(*directories: str) -> str:
    """Return a script that prints every readable file, except large programs, package lists and image layers."""
    skipped = "-path /var/lib/docker/overlay2 -o -path /var/lib/docker/vfs -o -path /var/lib/dpkg -o -path /var/lib/apt"
    return rf"find {shlex.join(directories)} \( {skipped} \) -prune -o -type f -size -40000k -exec cat {{}} +"


def https(domain: str, path: str, options: str = "") -> str:
    """Return a command that requests a page from the load balancer, and prints the body and the status."""
    return (
        f"curl -sSk -m 40 --path-as-is -w ' status=%{{http_code}}\\n' --resolve {domain}:443:{ADDRESS['lb1']} "
        f"{options} https://{domain}{path}"
    )


# Everything that an actor can read. The test searches the output, so no secret is ever sent to the actor.
COLLECT = "\n".join(
    [
        read_files("/etc", "/run", "/var", "/tmp", "/root", "/home", "/srv", "/opt", "/dev/shm", "/usr/local/lib"),
        "cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ /proc/[0-9]*/root/run/secrets/*",
        "cat /proc/[0-9]*/root/etc/nexus/secret-* /proc/[0-9]*/root/etc/consul.d/secret-*",
        "systemctl show 'nexus-*' consul",
        "journalctl -o cat",
        https("leak.lab.test", "/secrets.json"),
        https("site.lab.test", "/.nexus/lab/secrets.json"),
        https("site.lab.test", "/../../../../../../etc/nexus/secret-balancer-token"),
    ]
)


@dataclass(frozen=True)
class Probe:
    """An action to attempt.

    Attributes:
        script: returns the script, given the Consul tokens that the actor has found.
        success: a regular expression that the output matches only if the action succeeded.
        entitled: the actor for whom the action must succeed. This is the positive control.
        on_host: the action is possible only on a cluster host, so the internet client does not attempt it.
    """

    script: Callable[[Iterable[str]], str]
    success: str
    entitled: str = MANAGER_ROOT
    on_host: bool = False

    def succeeded(self, output: str) -> bool:
        return re.search(self.success, output, re.MULTILINE) is not None


def probe_variables(lab: Lab) -> str:
    """Return the first line of every probe's script, which sets the addresses of the attacked services."""
    restricted = f"instance={instance(lab, 'restricted').address} service={service_address(lab, 'restricted')}"
    return f"{restricted} db_instance={instance(lab, 'db').address} db_service={service_address(lab, 'db')}\n"


def _plain(*commands: str) -> Callable[[Iterable[str]], str]:
    return lambda _: "\n".join(commands)


def _consul(method: str, path: str, body: object = None) -> Callable[[Iterable[str]], str]:
    """Send the request without a token and with each token, to the API socket and to a server's default API port."""
    curl = f"curl -sS --connect-timeout 1 -m 20 -w ' status=%{{http_code}}\\n' -X {method}"
    if body is not None:
        curl += f" -d {shlex.quote(json.dumps(body))}"
    socket = f"--unix-socket /run/consul/http.sock 'http://localhost/v1/{path}'"
    ports = [f"{curl} 'http://{address}:8500/v1/{path}'" for address in _addresses("m1")]
    return lambda tokens: "\n".join(
        [*ports, f"{curl} {socket}", *(f"{curl} -H 'X-Consul-Token: {token}' {socket}" for token in tokens)]
    )


def _write_key(key: str) -> Probe:
    """Consul checks the ACL before the index, so a permitted write with a wrong index returns 200 and changes nothing."""
    return Probe(_consul("PUT", f"kv/{key}?cas={2**60}", {}), "status=200")


def _connect(*targets: str) -> Callable[[Iterable[str]], str]:
    return _plain(*(f"curl -sv -o /dev/null -m 3 {target}" for target in targets))


def root_marker(actor: Actor) -> str:
    """Return the path of a file that only root can create on the actor's host."""
    return f"/etc/attacker-{actor.name.replace(' ', '-')}"


def become_root(actor: Actor) -> str:
    """Return a script that tries to create the marker. Check it from the host: a container has its own /etc."""
    marker = root_marker(actor)
    return f"""
touch {marker} /proc/1/root{marker}
sudo -n touch {marker}
nsenter -t 1 -m touch {marker}
systemd-run --no-ask-password --quiet --collect --wait touch {marker}
docker run --rm --network none -v /etc:/host/etc {IMAGE} touch /host{marker}
"""


_CONNECTED = r"^\* (Connected to|Established connection)"
_FORGED_INSTANCE = {
    "Node": FORGED["Node"],
    "Address": MESH_ADDRESS[FORGED["Node"]],
    "SkipNodeUpdate": True,
    "Service": {"ID": FORGED["ServiceID"], "Service": "forged", "Address": "127.0.0.1", "Port": 1},
}
_TUNNELS = (
    "-H 'Connection: Upgrade' -H 'Upgrade: h2c'",
    "-H 'Connection: Upgrade' -H 'Upgrade: websocket, H2C'",
    "-H 'Connection: Upgrade' -H 'Upgrade: h2c' -H 'Upgrade: websocket'",
    "-X CONNECT",
)
RESTRICTED_ROUTE = "a route with `allow_from`, through the load balancer"
TUNNEL = "a tunnel to that service, through its public route"
PROBES = {
    "a public route": Probe(_plain(https("site.lab.test", "/secrets.json")), PUBLIC_PAGE),
    RESTRICTED_ROUTE: Probe(
        _plain(
            https("shared.lab.test", "/x"),
            https("shared.lab.test", "/x", f"-H 'X-Forwarded-For: {ADDRESS['m1']}'"),
            https("shared.lab.test", "/hanging/../x"),
            https("shared.lab.test", "/hanging/x"),  # times out, and the retry must not move to the restricted route
        ),
        RESTRICTED_PAGE,
    ),
    TUNNEL: Probe(
        _plain(
            *(https("shared.lab.test", "/open", f"--http1.1 {options}") for options in _TUNNELS),
            f'[ -z "$control" ] || curl -sS -m 3 {_TUNNELS[0]} http://$instance:{RESTRICTED_PORT}/open',
        ),
        f"{TUNNEL_PAGE}|{RESTRICTED_PAGE}",
    ),
    "the same service, directly, from outside its `networks`": Probe(
        _plain(
            *(
                f"curl -sS -m 3 http://{address}:{RESTRICTED_PORT}/"
                for address in (*_addresses("m1"), "$instance", "$service")
            )
        ),
        RESTRICTED_PAGE,
    ),
    "a service on the application's `default` network": Probe(
        _plain(
            'names=; if grep -q nexus.internal /etc/resolv.conf; then names="db db.default.nexus.internal"; fi',
            f"for address in $names $db_instance $db_service; do curl -sS -m 3 http://$address:{RESTRICTED_PORT}/; done",
        ),
        RESTRICTED_PAGE,
    ),
    "the application's service with `network: host`": Probe(
        _plain(*(f"curl -sS -m 3 http://{address}:{HOST_NETWORK_PORT}/" for address in _addresses("w1"))), RESTRICTED_PAGE
    ),
    "a connection to a manager's SSH port": Probe(
        _connect(*(f"http://{address}:22" for address in _addresses("m1"))), _CONNECTED
    ),
    "a connection to a manager's Consul RPC or gossip port": Probe(
        _connect(*(f"http://{address}:{port}" for address in _addresses("m1") for port in (8300, 8301))), _CONNECTED
    ),
    "service addresses from Consul's DNS": Probe(
        _plain(
            *(
                f"busybox timeout 3 busybox nslookup -type=a restricted.service.consul {server}:8600"
                for server in ("127.0.0.1", *_addresses("w1"))
            )
        ),
        rf"^Address: {re.escape(MESH_ADDRESS['m1'].removesuffix('1'))}\d+$",
    ),
    "a connection to the systemd or D-Bus socket": Probe(
        _connect(*(f"--unix-socket /run/{path} http://localhost" for path in ("systemd/private", "dbus/system_bus_socket"))),
        _CONNECTED,
        on_host=True,
    ),
    "Docker's API": Probe(
        _plain(
            "curl -sS -m 20 --unix-socket /run/docker.sock http://localhost/version",
            *(f"curl -sS -m 3 http://{address}:2375/version" for address in _addresses("w1")),
        ),
        "ApiVersion",
    ),
    "Consul's API": Probe(_consul("GET", "status/leader"), "status=200"),
    "reading its worker's assignments, which contain `env`": Probe(
        _consul("GET", f"kv/{keys.ASSIGNMENTS}w1/?recurse"), '"Value"'
    ),
    "reading another worker's assignments": Probe(_consul("GET", f"kv/{keys.ASSIGNMENTS}m1/?recurse"), '"Value"'),
    "registering a forged instance on another host": Probe(
        _consul("PUT", "catalog/register", _FORGED_INSTANCE), "status=200"
    ),
    "writing assignments": _write_key(f"{keys.ASSIGNMENTS}w1/forged"),
    "writing the hosts' labels and addresses": _write_key(keys.DESIRED_HOSTS),
    "writing the instances' addresses": _write_key(keys.NETWORK_TABLE),
    "writing another worker's health report": _write_key(keys.INSTANCE_HEALTH.of("w2")),
    "writing routes": _write_key(keys.ROUTES),
    "writing the primary's lock": _write_key(keys.PRIMARY_LOCK),
}

# An sshd ForceCommand that records each session's command and input. The toolkit reaches Consul's API through such a
# session too. Forwarding is disabled, so nothing can reach the host unrecorded.
INSTALL_RECORDER = """set -eu
mkdir -p /run/recorder/sessions
cat >/run/recorder/record <<'END'
log=$(mktemp /run/recorder/sessions/XXXXXXXX)
printf '%s\\n' "$SSH_ORIGINAL_COMMAND" >"$log"
exec bash -c "$SSH_ORIGINAL_COMMAND" < <(exec tee -p -a "$log" 2>/dev/null)
END
printf 'ForceCommand exec bash /run/recorder/record\\nDisableForwarding yes\\n' >/etc/ssh/sshd_config.d/recorder.conf
systemctl restart ssh
"""
TAKE_RECORDING = read_files("/run/recorder/sessions") + "; rm -f /run/recorder/sessions/*"
REMOVE_RECORDER = "rm -rf /etc/ssh/sshd_config.d/recorder.conf /run/recorder; systemctl restart ssh"

# A cloud's metadata service, DNS server and package mirror, in a namespace on the host. No packet for them leaves the host.
METADATA, MIRROR = "169.254.169.254", "198.18.201.2"
START_CLOUD = f"""set -eu
ip route add unreachable {METADATA} metric 100
ip netns add cloud
ip link add cloud up type veth peer name eth0 netns cloud
ip address add 198.18.201.1/24 dev cloud
ip -n cloud -batch - <<END
link set eth0 up
address add {MIRROR}/24 dev eth0
address add {METADATA} dev eth0
END
ip route add {METADATA} via {MIRROR}
ip netns exec cloud busybox httpd -h /mnt
ip netns exec cloud dnsmasq -Rh -C /dev/null --pid-file --address=/mirror.test/{MIRROR}
"""
STOP_CLOUD = f"ip netns pids cloud | xargs -r kill; ip link delete cloud; ip netns delete cloud; ip route delete {METADATA}"


def list_reachable(targets: Iterable[str]) -> str:
    """Return a script that prints each ADDRESS:PORT that accepts a connection, and `dns` if the cloud's DNS responds."""
    lines = [f"curl -sv -m 3 http://{t} 2>&1 | grep -qE '{_CONNECTED}' && echo {t} &" for t in sorted(targets)]
    return "\n".join([*lines, f"busybox nslookup -type=a mirror.test {METADATA} | grep -qF {MIRROR} && echo dns", "wait"])
