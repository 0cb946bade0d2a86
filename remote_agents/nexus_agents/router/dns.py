"""Render the DNS servers' hosts files and the instances' resolv.conf."""

from __future__ import annotations

from ..protocol.applications import short_name
from ..protocol.network import DNS_DOMAIN, HOST_NAMES, application_domain
from .model import RouterSettings, Routing


def render_hosts(settings: RouterSettings, routing: Routing, app: str) -> str:
    """Render the names that an application resolves, in the format of /etc/hosts.

    Its own services have short names. A service of another application has only its full name, and only if it is on one of
    this application's networks. An alias wins over the name of a removed service that still drains.
    """
    own = {name: service for name, service in routing.services.items() if service.app == app}
    networks = {network for service in own.values() for network in service.networks}
    visible = own | {name: s for name, s in routing.services.items() if not networks.isdisjoint(s.networks)}
    names = [(alias, service) for service in visible.values() for alias in service.aliases]
    names += [(short_name(service.app, name), service) for name, service in visible.items()]
    addresses = dict.fromkeys(HOST_NAMES, settings.address)
    for name, service in names:
        if service.app == app:
            addresses.setdefault(f"{name}.{DNS_DOMAIN}", service.address)
            addresses.setdefault(name, service.address)
    for name, service in own.items():
        addresses.setdefault(f"{short_name(app, name)}.service.consul", service.address)
    for name, service in names:
        addresses.setdefault(f"{name}.{application_domain(service.app)}", service.address)
    return "".join(f"{address} {name}\n" for name, address in addresses.items())


def render_resolv_conf(resolver: str, host_text: str) -> str:
    """Render an instance's resolv.conf. It retains the search domains of the host's file, `host_text`."""
    lists = [words[1:] for words in map(str.split, host_text.splitlines()) if words[:1] in (["search"], ["domain"])]
    domains = [domain for domain in (lists[-1] if lists else ()) if domain != "."]
    return f"nameserver {resolver}\nsearch {' '.join((DNS_DOMAIN, *domains))}\noptions timeout:2 attempts:3\n"


def with_search_domains(rendered: str, host_text: str) -> str:
    """Return a result of `render_resolv_conf` with the search domains of `host_text` instead of its own."""
    return render_resolv_conf(rendered.split()[1], host_text)
