"""Recognize domains that look private. A load balancer serves them to any client that sends the name."""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import ip_address

# Reserved and customary suffixes, and public domains that resolve to loopback or VPN addresses.
_SUFFIX = re.compile(
    r"(^|\.)(localhost|localdomain|local|internal|intranet|private|corp|lan|home|home\.arpa|docker|(?<!\.lab\.)test"
    r"|localtest\.me|lvh\.me|ddev\.site|lndo\.site|fritz\.box|ts\.net)$"
)
_EMBEDDED_ADDRESS = re.compile(r"(\d+(?:[.-]\d+){3})\.(?:nip|sslip)\.io$")


def looks_private(domain: str) -> bool:
    """Return whether a name or IP address suggests that only local clients can use it. The lab's names do not."""
    name = domain.lower().rstrip(".")
    embedded = _EMBEDDED_ADDRESS.search(name)
    with suppress(ValueError):
        return not ip_address(embedded[1].replace("-", ".") if embedded else name.strip("[]")).is_global
    return bool(_SUFFIX.search(name))
