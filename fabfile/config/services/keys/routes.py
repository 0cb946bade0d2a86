"""Load balancer keys: domains, paths, headers, limits and access control.

Most of these keys can be set on the service itself, for its main route, and on each entry of `routes`, which maps another
domain and path to one of the service's ports. Each key is a field of the protocol's `Route`, or of `ServiceRoute` if the
agents must not see it. See `config.yaml.schema` for how validators report errors.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from voluptuous import Invalid, MultipleInvalid, Schema

from nexus_agents.protocol.routes import ForwardAuth, Scheme
from nexus_agents.protocol.shared_paths import path_contains, path_prefix

from ....common.errors import KeyPath, ValidationError
from ....common.formatting import quote_value
from ...model.routes import ACCESS_KEYS, EVERYONE, CustomCertificate, MaintenancePage, ServiceRoute
from ...yaml import schema, validators
from ...yaml.document import YamlDocument
from ...yaml.schema import Key, entry_name_validator, json_schema_for_keys, restore_spelling, schema_for_keys, validator
from ...yaml.validators import validate_variable_name
from ...yaml.variables import validate_file_name
from .application import validate_app_syntax
from .ports import declared_tcp_ports
from .process import validate_line_or_integer
from .schedule import validate_timeout

_CONNECTION_HEADERS = ("connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade")
_validate_header_syntax = validators.pattern_validator(
    r"[A-Za-z][A-Za-z0-9-]*", "a valid header name (letters, digits and -)", 64
)

_validate_url_path_syntax = validators.pattern_validator(
    r"/[A-Za-z0-9._~/-]*", "a path such as /api (a leading /, then letters, digits, . _ ~ - and /)", 255
)

_validate_auth_uri = validators.pattern_validator(
    r"/[A-Za-z0-9._~%&+,;=:@/?-]*", "a path such as /api/verify, with an optional query", 1024
)
_validate_copied_header = validators.pattern_validator(
    r"[A-Za-z0-9]+(-[A-Za-z0-9]+){0,6}", "a header name such as Remote-User", 128
)

_SIZE = r"([0-9]{1,6}(?:\.[0-9]{1,3})?) ?(?:([KkMmGg])[Ii]?[Bb]?)?"
_SIZE_UNITS = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30}
_MAX_BODY_BYTES = 1 << 40

_validate_auth_user = validators.pattern_validator(r"[A-Za-z0-9._@+-]+", "a user name (letters, digits and . _ @ + -)", 64)

_MISSING_CERTIFICATE_MESSAGE = "is required: a PEM file with the certificate and any intermediate certificates"
_MISSING_KEY_MESSAGE = "is required: the name of the secret with the private key (inv secrets.set NAME --file key.pem)"

_FALSE = {"const": False}  # the JSON schema of the value that opens an inherited restriction
_INHERITED = "[inherited](../guides/domains.md#restrict-access), otherwise"

_REQUIRES_DOMAIN_PREFIX = "requires domain: the load balancer"


def validate_header_name(value: object) -> str:
    """Validate a response header name. Connection-level headers are rejected."""
    name = str(_validate_header_syntax(value))
    if name.lower() in _CONNECTION_HEADERS:
        raise Invalid("can only be set by the load balancer")
    return name


@validator({"type": ["string", "integer", "null"]}, "ASCII without braces")
def validate_header_value(value: object) -> Any:
    """Accept printable ASCII, an integer, or None to remove the header. Caddy would expand braces as placeholders."""
    text = None if value is None else validate_line_or_integer(value)
    if isinstance(text, str) and not re.fullmatch(r"[!-z|~]([ -z|~]*[!-z|~])?", text):
        raise Invalid("is not a valid header value (ASCII without { and }, no leading or trailing space; null removes it)")
    return value


@validator({"enum": [scheme.value for scheme in Scheme]}, "`http`, `https` or `h2c`")
def validate_scheme(value: object) -> str:
    """Accept `http`, `https` or `h2c`."""
    if value not in tuple(Scheme):
        raise Invalid("is invalid; use http, https, or h2c for gRPC")
    return str(value)


@validator(_validate_url_path_syntax.schema, "letters, digits, `. _ ~ - /`; up to 255 characters")
def validate_url_path(value: object) -> str:
    """Validate a URL path and remove any trailing slash."""
    if isinstance(value, str) and re.match("/[^,]*,", value):
        raise Invalid("lists several paths; only one is allowed")
    text = str(_validate_url_path_syntax(value))
    if ".." in text or "//" in text or "." in text.split("/"):
        raise Invalid("must not contain .., // or a . component")
    return text.rstrip("/") or "/"


_FORWARD_AUTH_KEYS = (
    Key(
        "service",
        validators.validate_service_name,
        "the authentication service",
        missing_message="is required: the service in this file that authenticates requests",
    ),
    Key(
        "uri",
        _validate_auth_uri,
        "the path of its authentication endpoint",
        missing_message="is required: the path of the authentication endpoint, such as /api/verify",
    ),
    Key(
        "copy_headers",
        [_validate_copied_header],
        "headers to copy from its response to the request",
        schema={"type": "array", "items": _validate_copied_header.schema},
    ),
)
_FORWARD_AUTH_SCHEMA = Schema(schema_for_keys(_FORWARD_AUTH_KEYS))


@validator({"anyOf": [json_schema_for_keys(_FORWARD_AUTH_KEYS), _FALSE]}, "`{service, uri, copy_headers}`, or `false`")
def validate_forward_auth(value: object) -> ForwardAuth | None:
    """Parse `{service, uri, copy_headers}`, or return None for `false`. Whether the service exists is checked separately."""
    if value is False:
        return None
    if not isinstance(value, dict):
        raise Invalid("is not of the form {service: authelia, uri: /api/authz/forward-auth, copy_headers: [Remote-User]}")
    values = _FORWARD_AUTH_SCHEMA(value)
    return ForwardAuth(service=values["service"], uri=values["uri"], copy_headers=tuple(values.get("copy_headers", ())))


def _auth_service_error(route: Mapping[str, Any], services: Mapping[str, Mapping[str, Any]]) -> str:
    """Return why the `forward_auth` service of an unvalidated route cannot be used, or an empty string."""
    auth = route.get("forward_auth")
    name = auth.get("service") if isinstance(auth, dict) else None
    if not isinstance(name, str):
        return ""
    if "port" not in services.get(name, {}):
        return f"{quote_value(name)} is not a service with a port in this file; specify the authentication service"
    scheme = services[name].get("scheme")
    return f"{quote_value(name)} uses {scheme}, but forward_auth requires plain HTTP" if scheme in ("https", "h2c") else ""


def _validate_route_domain(value: object) -> str:
    """Accept a DNS name, a wildcard such as `*.example.org`, or `*`."""
    if value == "*":
        return value
    if isinstance(value, str) and value.startswith("*."):
        try:
            return f"*.{validators.validate_domain(value[2:])}"
        except Invalid:
            raise Invalid("is not a wildcard such as *.example.org, where * matches one label") from None
    return str(validators.validate_domain(value))


@validator(
    {
        "anyOf": [
            validators.validate_domain.schema,
            {"type": "array", "items": validators.validate_domain.schema, "minItems": 1},
        ]
    },
    validators.validate_domain.range,
)
def validate_domains(value: object) -> tuple[str, ...]:
    """Validate one domain or a list. `*` is sorted last, because the first entry is used as the main domain."""
    if not isinstance(value, list):
        return (_validate_route_domain(value),)
    if not value:
        raise schema.MessageOnlyError("is empty; list at least one domain, or remove the key")
    domains = tuple(str(name) for name in Schema([_validate_route_domain])(value))
    if duplicates := [n for n, name in enumerate(domains) if name in domains[:n]]:
        raise MultipleInvalid([Invalid("is listed twice", [n]) for n in duplicates])
    return tuple(sorted(domains, key=lambda name: name == "*"))


@validator(
    {"anyOf": [{"type": "number", "exclusiveMinimum": 0}, {"type": "string", "pattern": f"^({_SIZE})$"}]},
    "1K – 1024G; `20M`, `512K`, or a number of MiB",
)
def validate_body_size(value: object) -> int:
    """Return bytes from a number of MiB or a string with a unit (`20M`, `512k`, `1.5G`)."""
    text = str(value) if isinstance(value, int | float) and not isinstance(value, bool) else value
    parts = re.fullmatch(_SIZE, text) if isinstance(text, str) else None
    size = int(float(parts[1]) * _SIZE_UNITS[(parts[2] or "M").upper()]) if parts else 0
    if not 1 << 10 <= size <= _MAX_BODY_BYTES:
        raise Invalid("is not a size of at least 1K, such as 20M, 512K, or a number of MiB")
    return size


@validator(
    {"anyOf": [{"type": "object", "additionalProperties": validate_variable_name.schema, "minProperties": 1}, _FALSE]},
    "`{USER: SECRET}`, or `false`; passwords of 8 to 72 bytes",
)
def validate_basic_auth(value: object) -> dict[str, str]:
    """Return the name of the password secret for each user. `false` has no users."""
    if value is False:
        return {}
    if not isinstance(value, dict) or not value:
        raise Invalid("is not a mapping of users to secrets, such as {alice: ALICE_PASSWORD}, or false")
    return dict(Schema({schema.entry_name_validator(_validate_auth_user): validate_variable_name})(value))


@validator({"type": "object", "additionalProperties": validate_app_syntax.schema}, "`{PATH: APPLICATION}`")
def validate_share(value: object) -> dict[str, str]:
    """Return the application that may serve each path."""
    if not isinstance(value, dict):
        raise Invalid("is not a mapping of paths to applications, such as {/api: billing}")
    shared = dict(Schema({entry_name_validator(validate_url_path): validate_app_syntax})(value))
    if len({*map(path_prefix, shared)}) < len(value):
        raise schema.MessageOnlyError("lists a path twice (case and a trailing / are ignored)")
    return shared


def _validate_ask_path(value: object) -> str:
    validate_url_path(value)
    return str(value)  # with any trailing slash, which some frameworks require


_CERTIFICATE_KEYS = (
    Key("certificate", validate_file_name, "the certificate file", missing_message=_MISSING_CERTIFICATE_MESSAGE),
    Key("key", validate_variable_name, "the secret with the private key", missing_message=_MISSING_KEY_MESSAGE),
)
_ASK_KEY = Key(
    "ask",
    validator(validate_url_path.schema, validate_url_path.range)(_validate_ask_path),
    "instead of the other two: the path at which the service answers 200 if the name in `?domain=` may "
    "[get a certificate](../guides/domains.md#serve-your-customers-domains)",
    missing_message="is required",
)
_CERTIFICATE_SCHEMA, _ASK_SCHEMA = Schema(schema_for_keys(_CERTIFICATE_KEYS)), Schema(schema_for_keys([_ASK_KEY]))


@validator(
    {"anyOf": [json_schema_for_keys(_CERTIFICATE_KEYS), json_schema_for_keys([_ASK_KEY])]},
    "`{certificate: FILE, key: SECRET}` or `{ask: PATH}`",
)
def validate_tls(value: object) -> CustomCertificate | str:
    """Parse `{certificate: FILE, key: SECRET}`, whose file is read later, or return the path in `{ask: PATH}`."""
    if not isinstance(value, dict):
        raise Invalid("is not of the form {certificate: site.pem, key: SITE_KEY} or {ask: /domains/check}")
    if "ask" in value and value.keys() & {"certificate", "key"}:
        raise schema.MessageOnlyError("has both ask and a certificate; give each its own route")
    if "ask" in value:
        return str(_ASK_SCHEMA(value)["ask"])
    values = _CERTIFICATE_SCHEMA(value)
    return CustomCertificate(values["certificate"], values["key"])


@validator({"anyOf": [{"type": "boolean"}, validate_file_name.schema]}, "`true`, `false` or an HTML file of up to 32 KiB")
def validate_maintenance(value: object) -> MaintenancePage | None:
    """Return the default page for `true`, a custom page for a file name, and None for `false`."""
    if isinstance(value, bool):
        return MaintenancePage() if value else None
    return MaintenancePage(str(validate_file_name(value)))


ROUTE_OPTION_KEYS = (
    Key(
        "redirect",
        validators.validate_boolean,
        "redirect (308) the other domains to the first one, keeping the path and query",
        "`false`: every domain serves the service",
    ),
    Key("strip", validators.validate_boolean, "remove the `path` prefix before forwarding a request", "`false`"),
    Key("max_body", validate_body_size, "the maximum request body size; larger requests get 413", "unlimited"),
    Key("compress", validators.validate_boolean, "compress text responses with zstd or gzip", "`false`"),
    Key("sticky", validators.validate_boolean, "set a cookie that keeps each client on one instance", "`false`"),
    Key(
        "allow_from",
        validators.validate_networks,
        'the networks that can connect; other clients get 403. `[0.0.0.0/0, "::/0"]` admits everyone',
        f"{_INHERITED} any address",
    ),
    Key(
        "basic_auth",
        validate_basic_auth,
        "require HTTP basic authentication: maps each user to the "
        "[secret](../guides/services.md#pass-secrets) with the password",
        f"{_INHERITED} no authentication",
    ),
    Key(
        "forward_auth",
        validate_forward_auth,
        "an [authentication service](../guides/domains.md#restrict-access) in this file, such as Authelia, that "
        "authorizes each request",
        f"{_INHERITED} no authentication",
        entry_keys=_FORWARD_AUTH_KEYS,
    ),
    Key(
        "tls",
        validate_tls,
        "a [custom certificate](../guides/domains.md) for all of the domains: a file next to "
        "`services.yml`, and the secret with its private key. Or, for a wildcard or `*`, a certificate for each name "
        "that the service allows",
        "a certificate is obtained automatically",
        entry_keys=(*_CERTIFICATE_KEYS, _ASK_KEY),
    ),
    Key(
        "share",
        validate_share,
        "the paths that [other applications](../guides/applications.md#share-a-domain) can serve, under this route's "
        "access rules",
        "none",
    ),
)
MAINTENANCE_KEY = Key(
    "maintenance",
    validate_maintenance,
    "the load balancers return 503 with the default page or a custom one, while the instances keep running; "
    "`inv service.maintenance NAME on` does the same without this key",
    "`false`",
)


def _asks(route: Mapping[str, Any]) -> bool:
    """Return whether an unvalidated route has `tls.ask`."""
    return isinstance(tls := route.get("tls"), dict) and "ask" in tls


def _find_route_option_errors(route: Mapping[str, Any], path: KeyPath, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield errors between the keys of one unvalidated route."""
    if route.get("redirect") is True and "domain" in route and len(route_domains(route)) < 2:
        hint = "use domain: [example.org, www.example.org]"
        yield tree.error_at((*path, "redirect"), f"requires at least two domains; {hint}")
    elif route.get("redirect") is True and "*" in "".join(route_domains(route)[:1]):
        yield tree.error_at((*path, "redirect"), f"cannot redirect to the wildcard {quote_value(route_domains(route)[0])}")
    if "*" in route_domains(route) and route.get("basic_auth"):
        yield tree.error_at((*path, "basic_auth"), "cannot be used with the domain *: passwords would be sent unencrypted")
    if "*" in route_domains(route) and route.get("forward_auth"):
        yield tree.error_at((*path, "forward_auth"), "cannot be used with the domain *: cookies would be sent unencrypted")
    if _asks(route) and "*" not in "".join(route_domains(route)):
        yield tree.error_at(
            (*path, "tls", "ask"), "requires a wildcard or * in domain; other names get a certificate anyway"
        )
    elif route_domains(route) == ["*"] and "tls" in route and not _asks(route):
        yield tree.error_at((*path, "tls"), "requires a named domain; * serves the names that have no certificate")
    if route.get("strip") is True and route.get("path", "/") == "/":
        yield tree.error_at((*path, "strip"), "requires a path to strip")
    own, share = str(route.get("path", "/")), route.get("share")
    if share and "*" in "".join(route_domains(route)):
        yield tree.error_at((*path, "share"), "cannot be used with a wildcard; add a route for the exact domain")
    for shared in map(str, share if isinstance(share, dict) else ()):
        if path_contains(shared, own) or not path_contains(own, shared):
            yield tree.error_at((*path, "share"), f"{quote_value(shared)} is not below the route's path, {quote_value(own)}")


def _find_maintenance_errors(service: Mapping[str, Any], path: KeyPath, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error if a service has `maintenance` but no route."""
    if service.get("maintenance", False) is not False and not {"domain", "routes"} & service.keys():
        yield tree.error_at((*path, "maintenance"), "requires domain: the load balancers serve the maintenance page")


def route_domains(route: Mapping[str, Any]) -> list[str]:
    """Return the distinct domains of an unvalidated route in lower case, ordered as by `validate_domains`."""
    value = route.get("domain")
    names = (name for name in (value if isinstance(value, list) else [value]) if isinstance(name, str))
    return sorted(dict.fromkeys(name.lower() for name in names), key=lambda name: name == "*")


def _find_certificate_conflicts(
    routes: Iterable[tuple[KeyPath, Mapping[str, Any]]], tree: YamlDocument
) -> Iterator[ValidationError]:
    """Yield an error for each domain with two different certificates. `routes` has every route with its key path."""
    certificates: dict[str, object] = {}
    for path, route in routes:
        for name in route_domains(route) if "tls" in route else ():
            if certificates.setdefault(name, route["tls"]) != route["tls"]:
                yield tree.error_at((*path, "tls"), f"{quote_value(name)} already has a different certificate")


ROUTE_KEYS = (
    Key(
        "domain",
        validate_domains,
        "a DNS name, or a list",
        missing_message="is required: the DNS name of the route",
    ),
    Key("port", validators.validate_port, "one of the service's ports", "`port`"),
    Key("path", validate_url_path, "the path prefix", "`/`"),
    Key(
        "headers",
        {entry_name_validator(validate_header_name): validate_header_value},
        "response headers",
        "none",
        schema={"type": "object", "additionalProperties": validate_header_value.schema},
    ),
    Key("timeout", validators.duration_validator(0.1, 3600), "how long the load balancer waits for the first byte", "1 min"),
    Key("scheme", validate_scheme, "the protocol of that port", "`http`"),
    *ROUTE_OPTION_KEYS,
)
_ROUTES_SCHEMA = Schema([schema_for_keys(ROUTE_KEYS)])
_ROUTE_JSON_SCHEMA = json_schema_for_keys(ROUTE_KEYS)
MAIN_ROUTE_KEYS = {key.name for key in ROUTE_KEYS} - {"port", "scheme"}  # at the top level, these belong to the service


_ROUTES_RANGE_DOC = f"each with `domain`, and optionally {', '.join(f'`{key.name}`' for key in ROUTE_KEYS[1:])}"


@validator({"type": "array", "items": _ROUTE_JSON_SCHEMA}, _ROUTES_RANGE_DOC)
def validate_routes(value: object) -> Any:
    """Validate a list of route mappings. `build_routes` converts them to ServiceRoutes."""
    if not isinstance(value, list):
        raise Invalid("is not a list of routes, such as [{domain: ws.example.org, port: 9000}]")
    return _ROUTES_SCHEMA(value)


def build_routes(
    entries: list[dict[str, Any]], main_port: int | None, path: KeyPath, tree: YamlDocument
) -> tuple[ServiceRoute, ...]:
    """Build the routes from the validated entries of `routes`.

    Args:
        main_port: The service's `port`.
        path: The key path of `routes`.
    """
    routes = []
    for n, entry in enumerate(entries):
        headers = restore_spelling(entry.get("headers", {}), (*path, n, "headers"), tree)
        port = None if entry.get("port") == main_port else entry.get("port")
        values = {name: value for name, value in entry.items() if name != "scheme"}
        routes.append(_route({**values, "headers": headers, "port": port}))
    return tuple(routes)


def with_main_route(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a service's validated values, with `domain` and its related keys combined into `route`."""
    route_values = {name: value for name, value in values.items() if name in MAIN_ROUTE_KEYS}
    rest = {name: value for name, value in values.items() if name not in route_values}
    return {**rest, "route": _route(route_values)} if "domain" in route_values else rest


def _route(values: Mapping[str, Any]) -> ServiceRoute:
    """Build a route from validated values. The first name in `domain` is the domain, and the others are its aliases."""
    domain, *aliases = values["domain"]
    rest: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in values.items() if name != "domain"
    }
    if isinstance(rest.get("tls"), str):
        rest["ask"] = rest.pop("tls")
    opened = tuple(key for key in ACCESS_KEYS if key in values and is_opening(key, values[key]))
    return ServiceRoute(domain=domain, aliases=tuple(aliases), opened=opened, **rest)


def is_opening(key: str, value: object) -> bool:
    """Return whether a value of one of the `ACCESS_KEYS` lifts that restriction. All of IPv4 counts as everyone."""
    return isinstance(value, list) and EVERYONE[0] in value if key == "allow_from" else not value


def ports_with_scheme(service: Mapping[str, Any], scheme: Scheme) -> tuple[int, ...]:
    """Return the ports for which any route sets this scheme. It applies to all routes to that port."""
    ports = [
        route.get("port", service.get("port")) for _, route in declared_routes(service) if route.get("scheme") == scheme
    ]
    return tuple(sorted({port for port in ports if isinstance(port, int)}))


def find_route_errors(service: Mapping[str, Any], path: KeyPath, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield errors in the routes of one unvalidated service, such as a route to a port that it does not have."""
    tcp_ports = declared_tcp_ports(service)
    yield from _find_maintenance_errors(service, path, tree)
    for subpath, route in declared_routes(service):
        yield from _find_route_option_errors(route, (*path, *subpath), tree)
        if _asks(route) and "port" not in route and "port" not in service:
            yield tree.error_at((*path, *subpath, "tls", "ask"), "requires port: an instance of the service must answer")
        if subpath and "port" not in route and "port" not in service:
            yield tree.error_at((*path, *subpath), "requires port, because the service has no `port`")
        elif subpath and isinstance(port := route.get("port"), int) and port not in tcp_ports:
            message = f"{quote_value(port)} is not a TCP port of this service; list it in port, ports or publish"
            yield tree.error_at((*path, *subpath, "port"), message)
        port, scheme = route.get("port", service.get("port")), route.get("scheme")
        used = next((other for other in (Scheme.HTTPS, Scheme.H2C) if port in ports_with_scheme(service, other)), scheme)
        if scheme in tuple(Scheme) and scheme != used:
            yield tree.error_at((*path, *subpath, "scheme"), f"is {scheme}, but another route uses {used} for port {port}")


def find_route_conflicts(services: Mapping[str, Mapping[str, Any]], tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield errors across services: duplicate routes, conflicting certificates and unusable `forward_auth` services."""
    owners: dict[tuple[str, str], str] = {}
    for name, service in services.items():
        entries = ((path, domain, route) for path, route in declared_routes(service) for domain in route_domains(route))
        for path, domain, route in entries:
            prefix = route.get("path", "/")
            if not isinstance(prefix, str):
                continue
            address = (domain, prefix.lower().rstrip("/") or "/")  # Caddy matches paths case-insensitively
            if address not in owners:
                owners[address] = name
                continue
            key = "path" if "path" in route else "domain"
            message = f"{quote_value(''.join(address))} is already routed to {owners[address]}"
            note = "" if prefix == prefix.lower() else " (paths are case-insensitive)"
            yield tree.error_at(("services", name, *path, key), message + note)
    catch_alls = {
        name: path
        for name, service in services.items()
        for path, route in declared_routes(service)
        if "*" in route_domains(route)
    }
    for name, path in list(catch_alls.items())[1:]:
        first = next(iter(catch_alls))
        yield tree.error_at(("services", name, *path, "domain"), f"the catch-all domain * is already used by {first}")
    routes = [
        (("services", name, *path), route) for name, service in services.items() for path, route in declared_routes(service)
    ]
    yield from _find_certificate_conflicts(routes, tree)
    for path, route in routes:
        if error := _auth_service_error(route, services):
            yield tree.error_at((*path, "forward_auth", "service"), error)


def declared_routes(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, Mapping[str, Any]]]:
    """Yield (relative key path, route): first the service itself with an empty path, then each entry of `routes`."""
    yield (), service
    entries = service.get("routes")
    for n, route in enumerate(entries if isinstance(entries, list) else ()):
        if isinstance(route, dict):
            yield ("routes", n), route


DOMAIN_KEYS = (
    Key(
        "domain",
        validate_domains,
        "the DNS name or [wildcard](../guides/domains.md) at which the load balancers serve the service, or a list of them",
        "not exposed",
        range="two or more labels, or `*`; requires `port`, except for a static site",
        unless="static",
        requires=(("port", "requires port: the load balancer needs a port to forward requests to"),),
    ),
    Key(
        "path",
        validate_url_path,
        "the path prefix; it is forwarded to the service unless `strip` is set",
        "`/`",
        range=f"{validate_url_path.range}; requires `domain`",
        requires=(("domain", "requires domain"),),
    ),
    Key(
        "headers",
        {entry_name_validator(validate_header_name): validate_header_value},
        "response headers, in addition to the load balancer's defaults; `null` removes a header",
        "none",
        range=f"{validate_header_value.range}; requires `domain`",
        schema={"type": "object", "additionalProperties": validate_header_value.schema},
        keep_spelling=True,
        requires=(("domain", f"{_REQUIRES_DOMAIN_PREFIX} sets these headers"),),
    ),
    Key(
        "timeout",
        validate_timeout,
        "how long the load balancer waits for the first byte; for a job, how long a run may take",
        "1 min; for a job, 1 h",
        range="100 ms – 1 h, or up to 168 h for a job; requires `domain` or `schedule`",
        unless="schedule",
        requires=(("domain", f"{_REQUIRES_DOMAIN_PREFIX} applies this timeout (a check has its own)"),),
    ),
    Key(
        "scheme",
        validate_scheme,
        "the protocol of `port`. With `https`, the load balancers and the health check use TLS without verifying "
        "the certificate. `h2c` is HTTP/2 without TLS, for gRPC",
        "`http`",
        range="`http`, `https` or `h2c`; requires `port`",
        requires=(("port", "requires port"),),
    ),
)


ROUTES_KEY = Key(
    "routes", validate_routes, "additional domains and paths, each routed to one of the service's ports", "none"
)
DOMAIN_OPTION_KEYS = tuple(
    replace(key, requires=(("domain", f"{_REQUIRES_DOMAIN_PREFIX} applies this option"),)) for key in ROUTE_OPTION_KEYS
)
