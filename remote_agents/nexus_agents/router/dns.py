"""Render the DNS server's hosts file and the instances' resolv.conf."""

from __future__ import annotations

from ..protocol.network import DNS_DOMAIN, HOST_NAMES
from .model import RouterSettings, Routing


def render_hosts(settings: RouterSettings, routing: Routing) -> str:
    """Render the names in the format of /etc/hosts. An alias wins over the name of a removed service that still drains."""
    addresses = dict.fromkeys(HOST_NAMES, settings.address)
    for service in routing.services.values():
        for alias in service.aliases:
            addresses.setdefault(f"{alias}.{DNS_DOMAIN}", service.address)
            addresses.setdefault(alias, service.address)
    for name, service in routing.services.items():
        for full_name in (f"{name}.{DNS_DOMAIN}", name, f"{name}.service.consul"):
            addresses.setdefault(full_name, service.address)
    return "".join(f"{address} {name}\n" for name, address in addresses.items())


def render_resolv_conf(settings: RouterSettings, host_text: str) -> str:
    """Render an instance's resolv.conf. It retains the search domains of the host's file, `host_text`."""
    lists = [words[1:] for words in map(str.split, host_text.splitlines()) if words[:1] in (["search"], ["domain"])]
    domains = [domain for domain in (lists[-1] if lists else ()) if domain != "."]
    return f"nameserver {settings.resolver}\nsearch {' '.join((DNS_DOMAIN, *domains))}\noptions timeout:2 attempts:3\n"
