"""Run a minimally configured Caddy as the baseline, with the same binary, host and upstreams as the load balancer."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

KEEPALIVE, NO_KEEPALIVE = "bare Caddy, upstream keep-alive", "bare Caddy, no upstream keep-alive"
PORTS = {KEEPALIVE: 9443, NO_KEEPALIVE: 9444}
UNIT = "nexus-bench-caddy"
_DIRECTORY = f"/var/log/{UNIT}"  # on the file system of the managed access log
BINARY = "/usr/local/bin/caddy"


def caddyfile(domain: str, upstreams: Sequence[str], directory: str, ports: Mapping[str, int] = PORTS) -> str:
    """Return a Caddyfile with two loopback sites: one with the default transport, one without upstream keep-alive.

    Args:
        upstreams: `ADDRESS:PORT` of each instance.
        directory: Where Caddy creates its admin socket and access log.
    """
    no_keepalive = "\t\ttransport http {\n\t\t\tkeepalive off\n\t\t}\n"
    proxy = f"\treverse_proxy {' '.join(upstreams)} {{\n\t\tlb_policy least_conn\n"
    common = f"\tbind 127.0.0.1\n\ttls internal\n\tlog {{\n\t\toutput file {directory}/bare.log\n\t}}\n"
    sites = "".join(
        f"https://{domain}:{port} {{\n{common}{proxy}{extra}\t}}\n}}\n"
        for port, extra in ((ports[KEEPALIVE], ""), (ports[NO_KEEPALIVE], no_keepalive))
    )
    return f"{{\n\tadmin unix/{directory}/bare.sock\n\tauto_https disable_redirects\n\tskip_install_trust\n}}\n{sites}"


def start_script(domain: str, upstreams: Sequence[str]) -> str:
    """Return a root shell script that restarts the bare Caddy as a transient unit and waits for both sites."""
    text = shlex.quote(caddyfile(domain, upstreams, _DIRECTORY))
    environment = " ".join(f"--setenv={name}={_DIRECTORY}" for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"))
    return f"""set -eu
{stop_script()}
mkdir -m 700 {_DIRECTORY}
printf %s {text} >{_DIRECTORY}/Caddyfile
systemd-run --quiet --collect --unit={UNIT} -p LimitNOFILE=65536 {environment} \\
  {BINARY} run --config {_DIRECTORY}/Caddyfile --adapter caddyfile
for port in {" ".join(str(port) for port in PORTS.values())}; do
{wait_script(domain)}
done
"""


def wait_script(domain: str) -> str:
    """Return a shell script that waits up to 20 s for the site on "$port" to respond with a status below 400."""
    request = f'curl -ksf -m 2 -o /dev/null --resolve "{domain}:$port:127.0.0.1" "https://{domain}:$port/"'
    return f"""i=0
until {request}; do
  i=$((i + 1))
  [ "$i" -lt 100 ] || {{ echo "no response on port $port" >&2; exit 1; }}
  sleep 0.2
done"""


def stop_script() -> str:
    """Return a shell script that stops and removes the bare Caddy if it exists."""
    return f"systemctl stop {UNIT}.service 2>/dev/null || true\nrm -rf {_DIRECTORY}"
