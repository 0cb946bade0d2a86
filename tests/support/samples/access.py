"""Services for the tests of access restrictions, and a generator of random ones."""

from __future__ import annotations

from random import Random
from typing import Any

from fabfile.config.model.service import Services
from tests.support.samples.plans import parse_application

SERVER = {"image": "x", "port": 80, "ports": [9000]}
OFFICE, VPN, EVERYONE = ["192.0.2.0/24"], ["192.0.2.0/28"], ["0.0.0.0/0", "::/0"]
STAFF, ADMIN = {"staff": "STAFF"}, {"admin": "ADMIN"}
LOGIN = {"service": "login", "uri": "/verify"}

_NAMES = ("a.test", "www.a.test", "x.a.test", "*.a.test", "b.test", "*")
_PATHS = ("/", "/", "/admin", "/Admin/", "/admin/users", "/administrator", "/api", "/api/admin")
_ACCESS: dict[str, list[Any]] = {
    "allow_from": [OFFICE, OFFICE, VPN, ["198.51.100.0/24"], EVERYONE],
    "basic_auth": [STAFF, STAFF, ADMIN, STAFF | ADMIN, False],
    "forward_auth": [LOGIN, False],
}


def site(**services: dict[str, Any]) -> Services:
    """Parse services that have `SERVER`'s keys, unless they are static sites, and the service `login`."""
    entries = {name: keys if "static" in keys else SERVER | keys for name, keys in services.items()}
    return parse_application("", **{"login": SERVER, **entries})


def random_route(random: Random, *, with_access: bool) -> dict[str, Any]:
    """Return an entry of `routes`. It may conflict with others."""
    names, path = random.sample(_NAMES, random.choice((1, 1, 2, 3))), random.choice(_PATHS)
    route: dict[str, Any] = {"domain": names, "path": path}
    options = {"max_body": "1M", "port": 9000, "strip": path != "/", "redirect": len(names) > 1 and "*" not in names[0]}
    route |= {key: value for key, value in options.items() if random.random() < 0.2}
    return route | {key: random.choice(values) for key, values in _ACCESS.items() if with_access and random.random() < 0.3}
