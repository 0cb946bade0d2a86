"""Convert Traefik, caddy-docker-proxy and nginx-proxy settings to routes.

Traefik and caddy-docker-proxy are configured with container labels, and nginx-proxy with environment variables.

Traefik middlewares (authentication, allow lists, compression) need a second pass over all services, because a router
can use a middleware that is defined on another service.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from ..model import ACCESS_KEYS, ExposedPort, ServiceDraft, as_mapping
from ..values import as_key_values, as_list, is_true, to_argv, unique_names

_HOST_RULE = re.compile(r"Host\(([^)]*)\)")
_HOST_REGEXP_RULE = re.compile(r"HostRegexp\(((?:[`'\"][^`'\"]*[`'\"][,\s]*)*)\)")
_PATH_ONLY_RULE = re.compile(r"PathPrefix\([^)]*\)")
_PATH_RULE = re.compile(r"Path(?:Prefix)?\(([^)]*)\)")
_QUOTED_ARGUMENT = re.compile(r"[`'\"]([^`'\"]+)[`'\"]")
_ROUTER_LABEL = re.compile(r"traefik\.http\.routers\.([^.]+)\.rule")
_SERVICE_LABEL = re.compile(r"traefik\.http\.services\.([^.]+)\.")
_PORT_LABEL = re.compile(r"traefik\.(http\.services\.[^.]+\.loadbalancer\.server\.)?port")
_SCHEME_LABEL = re.compile(r"traefik\.(http\.services\.[^.]+\.loadbalancer\.server\.scheme|protocol)")
# A pattern that matches any DNS label, in the rule syntax of Traefik 2 or 3.
_ANY_SUBDOMAIN = r"(?:\{\w+(?::[^{}]*)?\}|\(?(?:\.|\\w|\[[^\]]*\])[*+]\)?)"
_WILDCARD = re.compile(rf"\^?{_ANY_SUBDOMAIN}(?:\\?\.((?:[a-z0-9-]+\\?\.)+[a-z0-9-]+))?\$?", re.IGNORECASE)
_CATCH_ALL_ADDRESSES = (":80", "http://", "http://:80", "*")  # Caddy site addresses that match every domain
_IGNORED_PROXY_LABEL = re.compile(
    r"traefik\.(enable|docker\.network|http\.routers\.[^.]+\.(entrypoints|tls(\..*)?|service|priority)"
    r"|http\.services\.[^.]+\.loadbalancer\.(server\.scheme|passhostheader)|constraint-label|protocol)"
    r"|caddy(_[0-9]+)?\.reverse_proxy\.transport",
    re.IGNORECASE,
)
_CADDY_TLS_LABEL = re.compile(r"caddy(_[0-9]+)?\.reverse_proxy\.transport\.tls(_insecure_skip_verify)?")
_HTTPS_REDIRECT_LABEL = re.compile(r".*(redirect|https).*scheme.*|.*redirectscheme.*", re.IGNORECASE)
# The load balancers redirect to HTTPS and set these headers automatically.
_BUILT_IN_HEADER_LABEL = re.compile(
    r"\.headers\.(ssl|sts|forcests|framedeny|browserxss|contenttypenosniff)\w*$", re.IGNORECASE
)
_OTHER_TOOL_LABEL = re.compile(
    r"(com\.centurylinklabs\.watchtower|autoheal|org\.opencontainers|org\.label-schema|com\.github\.\w+\.letsencrypt_nginx_proxy_companion|com\.docker|homepage|glance|diun|wud|dev\.dozzle"
    r"|description|maintainer)(\..*)?"
)

_MIDDLEWARE_PREFIX = "traefik.http.middlewares."
_LOGIN_LABEL = re.compile(r"traefik\.http\.middlewares\.[^.]+\.forwardauth\.address")
_FORWARD_AUTH_URL = re.compile(r"http://([\w.-]+)(?::([0-9]{1,5}))?(/.*)?")
_SUPPORTED_MIDDLEWARE_OPTIONS = (
    r"forwardauth\.(address|authresponseheaders|trustforwardheader)|ip(allow|white)list\.sourcerange|compress"
)
# A Traefik middleware or a Caddy directive that can refuse a client. An imported snippet can contain any of them.
_ACCESS_LABEL = re.compile(
    r"\.(basic_?auth|digestauth|forward_?auth|ip(allow|white)list|plugin|([0-9]+_)?(authorize|import|abort|respond|error)"
    r"|@[\w-]+|(remote|client)_ip)(_[0-9]+)?(\.|$)|^traefik\.frontend\.(auth|whitelist)|\.[0-9]+_(basic|forward)_?auth",
    re.IGNORECASE,
)
_RESTRICTING_MATCHER = re.compile(r"\b(Headers?(Regexp)?|Method|Query(Regexp)?|ClientIP|PathRegexp)\(|!")
Labels = Mapping[str, str]


def read_proxy_labels(draft: ServiceDraft, labels: Mapping[str, str | None]) -> None:
    """Set the domain, path and port from proxy labels. Labels for other tools are not imported."""
    routes: list[tuple[str, str]] = []
    middleware_labels = {}
    traefik = {label.lower(): value or "" for label, value in labels.items()}
    is_disabled = traefik.get("traefik.enable", "").lower() == "false"
    for label, value in labels.items():
        text = value or ""
        if _ROUTER_LABEL.fullmatch(label.lower()) and not is_disabled:
            continue  # see _read_routers
        if is_disabled and label.startswith("traefik."):
            draft.note_ignored("labels (traefik)")
        elif label == "traefik.frontend.rule" and text.startswith("Host:"):  # Traefik 1
            routes += [(name.strip().lower(), "/") for name in text.removeprefix("Host:").split(",")]
        elif _PORT_LABEL.fullmatch(label):
            draft.listen_port = int(text) if text.isdecimal() else None
        elif _SCHEME_LABEL.fullmatch(label) and text in ("https", "h2c"):
            draft.keys["scheme"] = text
        elif re.fullmatch(r"caddy(_[0-9]+)?", label):
            names = [
                "*" if name in _CATCH_ALL_ADDRESSES else re.sub(r"https?://", "", name) for name in re.split(r"[\s,]+", text)
            ]
            routes += [(name, "/") for name in names if name]
        elif re.fullmatch(r"caddy(_[0-9]+)?\.reverse_proxy", label):
            port = re.search(r"upstreams (?:https? )?([0-9]+)", text)
            draft.listen_port = int(port[1]) if port else draft.listen_port
            if "upstreams https" in text:
                draft.keys["scheme"] = "https"
        elif _CADDY_TLS_LABEL.fullmatch(label):
            draft.keys["scheme"] = "https"
        elif (
            label.startswith(("traefik.", "caddy"))
            and not _IGNORED_PROXY_LABEL.fullmatch(label)
            and not _HTTPS_REDIRECT_LABEL.match(label)
        ):
            middleware_labels[label] = text
        elif not label.startswith(("traefik.", "caddy")) and not _OTHER_TOOL_LABEL.fullmatch(label):
            draft.note_unsupported_label(label, "container labels are not supported")
        else:
            draft.note_ignored(f"labels ({label.partition('.')[0]})")
    routers = [] if is_disabled else _read_routers(draft, traefik)
    _add_router_routes(draft, routers)
    for router in (router for router in routers if _RESTRICTING_MATCHER.search(router.rule)):
        parts = filter(_RESTRICTING_MATCHER.search, _split_alternatives(router.rule))
        for route in _routes_matching(draft, [pair for part in parts for pair in _parse_alternative(part, draft)]):
            draft.deny_access(route, "labels", "a Traefik rule admitted only some requests")
    add_routes(draft, routes)
    for label, text in middleware_labels.items():
        name = label.lower().removeprefix(_MIDDLEWARE_PREFIX).partition(".")[0]
        pairs = [pair for router in routers if name in router.middlewares for pair in router.pairs]
        _read_middleware_label(draft, label, text, _routes_matching(draft, pairs))


@dataclass(frozen=True, slots=True)
class _Router:
    """A Traefik router. `pairs` are its domains and paths, and `port` is None if its service does not set one."""

    rule: str
    pairs: list[tuple[str, str]]
    port: int | None
    scheme: str
    middlewares: frozenset[str]


def _read_routers(draft: ServiceDraft, labels: Labels) -> list[_Router]:
    """Return the routers that lead to this container. A router that names no service uses the container's only one."""
    services = sorted({match[1] for label in labels if (match := _SERVICE_LABEL.match(label))})
    defined = {label.removeprefix(_MIDDLEWARE_PREFIX): text for label, text in labels.items()}
    routers = []
    for label in filter(_ROUTER_LABEL.fullmatch, labels):
        prefix = label.removesuffix("rule")
        named = re.sub(r"@(docker|swarm)$", "", labels.get(f"{prefix}service", "").lower())
        if named == "noop@internal":  # the router only redirects
            continue
        if "@" in named or (named not in services and len(services) > 1):
            draft.note_unsupported_label(label, "the router does not name a Traefik service of this container")
            continue
        server = f"traefik.http.services.{named if named in services else ''.join(services)}.loadbalancer.server"
        port = labels.get(f"{server}.port", "")
        routers.append(
            _Router(
                rule=labels[label],
                pairs=parse_traefik_rule(labels[label], draft),
                port=int(port) if port.isdecimal() else None,
                scheme=labels.get(f"{server}.scheme", "http"),
                middlewares=frozenset(_expand_chain(labels.get(f"{prefix}middlewares", ""), defined, set())),
            )
        )
    return routers


def _add_router_routes(draft: ServiceDraft, routers: list[_Router]) -> None:
    """Add the routes of all routers. The first one sets the main port, and domains share a route only if they are alike."""
    by_pair: dict[tuple[str, str], list[_Router]] = {}
    for router in routers:
        for pair in router.pairs:
            by_pair.setdefault(pair, []).append(router)
    groups: dict[tuple[int | None, str, frozenset[str]], list[tuple[str, str]]] = {}
    for pair, (first, *others) in by_pair.items():
        if any(other.port != first.port for other in others):
            draft.note_unsupported("labels", f"{''.join(pair)} had routers for several ports; only the first is imported")
        middlewares = first.middlewares.union(*(other.middlewares for other in others))
        groups.setdefault((first.port, first.scheme, middlewares), []).append(pair)
    for (port, scheme, _), pairs in groups.items():
        settings: dict[str, Any] = {"scheme": scheme} if scheme in ("https", "h2c") else {}
        if "domain" not in draft.keys:
            draft.listen_port = port or draft.listen_port
            draft.keys.pop("scheme", None)  # it may be that of another port
            draft.keys |= settings
        if port in (None, draft.listen_port):
            add_routes(draft, pairs)
        elif port:
            draft.exposed_ports.append(ExposedPort(port))
            add_routes(draft, pairs, {"port": port, **settings})


def _read_middleware_label(draft: ServiceDraft, label: str, text: str, users: list[dict[str, Any]]) -> None:
    """Convert one middleware label, or note why it cannot be converted.

    Args:
        users: The routes whose routers list the middleware. One that no router lists may have applied to all of them.
    """
    routes = users or [draft.keys, *draft.keys.get("routes", ())]
    kinds = {
        "basicauth": "basic_auth",
        "stripprefix": "strip",
        "redirectregex": "redirect",
        "headers": "headers",
        "buffering": "max_body",
    }
    kind = next((name for name in kinds if f".{name}" in label.lower()), None)
    if label.endswith(".middlewares") or _BUILT_IN_HEADER_LABEL.search(label):
        draft.note_ignored("labels (traefik)")
    elif header := re.search(r"\.headers\.customresponseheaders\.([\w-]+)$", label, re.IGNORECASE):
        for route in routes:
            route.setdefault("headers", {})[header[1]] = text or None
    elif kind == "stripprefix":
        for route in users if label.lower().endswith(".prefixes") else ():
            if route.get("path", "/").rstrip("/") in (prefix.rstrip("/") for prefix in _split_list(text)):
                route["strip"] = True
            else:
                draft.note_unsupported_label(label, "only the path of a route can be stripped")
    elif kind == "basicauth" and (accounts := re.findall(r"(?:^|,)([A-Za-z0-9._@+-]+):", text)):
        names = unique_names(accounts, lambda user: re.sub(r"[^A-Z0-9]+", "_", f"{draft.name}_{user}_password".upper()))
        for route in routes:
            route["basic_auth"] = names
        draft.note_decision("labels (basicauth)", "the labels contain only password hashes; set the passwords again")
    elif _ACCESS_LABEL.search(label):
        draft.unconverted_access[label] = routes
    elif kind:
        draft.note_decision("labels", f"{label.split('.')[-1]} of {kind}: use {kinds[kind]} instead")
    else:
        draft.note_unsupported_label(label, "not supported by the load balancers")


def parse_traefik_rule(rule: str, draft: ServiceDraft) -> list[tuple[str, str]]:
    """Return the (domain, path) pairs of a Traefik rule, and add a note if it has other matchers."""
    return [pair for alternative in _split_alternatives(rule) for pair in _parse_alternative(alternative, draft)]


def _split_alternatives(rule: str) -> list[str]:
    """Split a rule at each `||` that is outside parentheses."""
    parts, depth = [""], 0
    for piece in re.findall(r"`[^`]*`|\|\||.", rule, re.DOTALL):
        depth += (piece == "(") - (piece == ")")
        if piece == "||" and depth == 0:
            parts.append("")
        else:
            parts[-1] += piece
    return parts


def _parse_alternative(rule: str, draft: ServiceDraft) -> list[tuple[str, str]]:
    hosts = [name for group in _HOST_RULE.findall(rule) for name in _QUOTED_ARGUMENT.findall(group)]
    patterns = [
        _WILDCARD.fullmatch(name) for group in _HOST_REGEXP_RULE.findall(rule) for name in _QUOTED_ARGUMENT.findall(group)
    ]
    hosts += [f"*.{match[1]}".replace("\\", "") if match[1] else "*" for match in patterns if match]
    paths = [path for group in _PATH_RULE.findall(rule) for path in _QUOTED_ARGUMENT.findall(group)] or ["/"]
    if _PATH_ONLY_RULE.fullmatch(rule.strip()):
        hosts = ["*"]
    if re.search(r"(Headers?|Method|Query|ClientIP|Path(Regexp)?\(|!)", rule) or not hosts or None in patterns:
        draft.note_unsupported("labels", "only domains and path prefixes are supported in Traefik rules")
    return [(host, path) for host in hosts for path in paths]


def add_routes(draft: ServiceDraft, routes: list[tuple[str, str]], settings: Mapping[str, Any] | None = None) -> None:
    """Add (domain, path) pairs to the service.

    The first pair sets `domain` and `path`, and the others go to `routes`. If all pairs have the same path, `domain`
    becomes a list instead. `settings` are added to the new items of `routes`.
    """
    routes = list(dict.fromkeys(routes))
    if len(routes) > 1 and len({path for _, path in routes}) == 1 and "domain" not in draft.keys:
        draft.keys["domain"] = [domain for domain, _ in routes]
        if routes[0][1] != "/":
            draft.keys["path"] = routes[0][1]
        return
    for domain, path in routes:
        if "domain" not in draft.keys:
            draft.keys["domain"] = domain
            if path != "/":
                draft.keys["path"] = path
        elif not _routes_matching(draft, [(domain, path)]):
            route = {"domain": domain, **({"path": path} if path != "/" else {}), **(settings or {})}
            draft.keys.setdefault("routes", []).append(route)


def read_nginx_proxy_env(draft: ServiceDraft) -> None:
    """Convert nginx-proxy's VIRTUAL_HOST and VIRTUAL_PORT, and drop the LETSENCRYPT_* variables."""
    names = [name for name in draft.env.pop("VIRTUAL_HOST", "").split(",") if name]
    port = draft.env.pop("VIRTUAL_PORT", "")
    draft.listen_port = int(port) if port.isdecimal() else draft.listen_port
    add_routes(draft, [(name.strip(), "/") for name in names])
    for route in _routes_matching(draft, [(name.strip(), "/") for name in names]):
        if ("NETWORK_ACCESS", "internal") in draft.env.items():
            draft.deny_access(route, "environment", "NETWORK_ACCESS admitted only internal clients")
    dropped = [name for name in draft.env if name.startswith("LETSENCRYPT_")]
    for name in dropped:
        del draft.env[name]
    draft.note_ignored(*dropped)


def apply_traefik_middlewares(drafts: Mapping[str, ServiceDraft], services: Mapping[str, Any]) -> None:
    """Apply each router's middlewares to its routes, or block a route whose restriction cannot be converted.

    Args:
        drafts: The drafts, by every name of their containers.
        services: The Compose service definitions, including skipped services.
    """
    labels = {name: _lowercase_labels(as_mapping(service_labels)) for name, service_labels in services.items()}
    defined = {
        key.removeprefix(_MIDDLEWARE_PREFIX): value
        for service_labels in labels.values()
        for key, value in service_labels.items()
        if key.startswith(_MIDDLEWARE_PREFIX)
    }
    options: dict[str, list[str]] = {}  # by middleware
    for key in defined:
        options.setdefault(key.partition(".")[0], []).append(key)
    entry_points = _entry_point_middlewares(services)
    converted, listed = set[str](), set[str]()
    for name in (name for name in labels if name in drafts):
        draft, service_labels = drafts[name], labels[name]
        for key, rule in service_labels.items():
            middlewares = (
                _router_middlewares(key.removesuffix("rule"), service_labels, entry_points)
                if _ROUTER_LABEL.fullmatch(key)
                else ""
            )
            for middleware in _expand_chain(middlewares, defined, set()):
                listed.add(middleware)
                if keys := _middleware_keys(middleware, defined, drafts):
                    _apply_to_routes(draft, rule, keys)
                    converted.add(middleware)
                else:
                    _report_unconverted(draft, rule, middleware, options.get(middleware, []), service_labels)
    _open_login_pages([drafts[name] for name in labels if name in drafts])
    for name in (name for name in labels if name in drafts):
        hosts = {key: _FORWARD_AUTH_URL.fullmatch(text) for key, text in labels[name].items() if _LOGIN_LABEL.fullmatch(key)}
        own_logins = {key.split(".")[3] for key, url in hosts.items() if url and drafts.get(url[1]) is drafts[name]}
        _settle_labels(drafts[name], converted, listed, own_logins)


def _open_login_pages(drafts: list[ServiceDraft]) -> None:
    """Keep a login service below a site that it protects from inheriting that site's `forward_auth`."""
    routes = [(draft.name, route) for draft in drafts for route in (draft.keys, *draft.keys.get("routes", ()))]
    protected = {
        (login["service"], domain)
        for _, route in routes
        if (login := route.get("forward_auth"))
        for domain in as_list(route.get("domain"))
    }
    for name, route in routes:
        if any((name, domain) in protected for domain in as_list(route.get("domain"))):
            route.setdefault("forward_auth", False)


def block_unconverted_access(draft: ServiceDraft) -> None:
    """Block the routes that a label restricted, if that label could not be converted."""
    for label, routes in draft.unconverted_access.items():
        for route in (route for route in routes if "domain" in route):
            draft.deny_access(route, "labels", f"{label} may restrict access and cannot be imported")


def _entry_point_middlewares(services: Mapping[str, Any]) -> dict[str, str]:
    """Map each entry point to the middlewares that Traefik's command line applies to all of its routers."""
    arguments = " ".join(word for service in services.values() for word in to_argv(as_mapping(service).get("command")))
    return dict(re.findall(r"--entrypoints\.([\w-]+)\.http\.middlewares=(\S+)", arguments.lower()))


def _router_middlewares(router: str, service_labels: Labels, entry_points: Mapping[str, str]) -> str:
    """Return the comma-separated middlewares of the router whose labels start with `router`.

    They include those of its entry points. A router that lists no entry points uses all of them.
    """
    points = _split_list(service_labels.get(f"{router}entrypoints", "").lower()) or entry_points
    return ",".join([*(entry_points.get(point, "") for point in points), service_labels.get(f"{router}middlewares", "")])


def _settle_labels(draft: ServiceDraft, converted: set[str], listed: set[str], own_logins: set[str]) -> None:
    """Revise the notes and blocks of the first pass, now that the use of each middleware is known.

    A middleware that no router lists may still have applied to every router, through Traefik's configuration file. It
    blocks the routes that have no other restriction, except those of the login service that it calls.
    """

    def split(label: str) -> tuple[str, str]:
        name, _, option = label.lower().removeprefix(_MIDDLEWARE_PREFIX).partition(".")
        return name, option

    def is_imported(label: str) -> bool:
        name, option = split(label)
        return name in converted and bool(re.fullmatch(_SUPPORTED_MIDDLEWARE_OPTIONS, option))

    draft.notes = [note for note in draft.notes if not is_imported(note.label)]
    for label in [label for label in draft.unconverted_access if label.lower().startswith(_MIDDLEWARE_PREFIX)]:
        routes = draft.unconverted_access.pop(label)
        if split(label)[0] not in listed:
            routes = [route for route in routes if not (split(label)[0] in own_logins or any(map(route.get, ACCESS_KEYS)))]
        if routes and split(label)[0] not in converted:
            draft.unconverted_access.setdefault(f"the middleware {split(label)[0]}", []).extend(routes)
        elif not is_imported(label):
            draft.note_unsupported_label(label, "it is not applied")


def _lowercase_labels(service: Mapping[str, Any]) -> Labels:
    """Return the service's labels with lower-case names, because Traefik ignores their case."""
    labels = {**as_key_values(service.get("labels")), **as_key_values(as_mapping(service.get("deploy")).get("labels"))}
    return {key.lower(): value or "" for key, value in labels.items()}


def _split_list(text: str) -> list[str]:
    return re.findall(r"[^\s,]+", text)


def _expand_chain(middlewares: str, defined: Labels, seen: set[str]) -> Iterator[str]:
    for name in (re.sub(r"@(docker|swarm)$", "", word.lower()) for word in _split_list(middlewares)):
        if name not in seen:
            seen.add(name)
            yield name
            yield from _expand_chain(defined.get(f"{name}.chain.middlewares", ""), defined, seen)


def _middleware_keys(middleware: str, defined: Labels, drafts: Mapping[str, ServiceDraft]) -> dict[str, Any]:
    """Return the services.yml keys that are equivalent to the middleware."""
    ranges = " ".join(defined.get(f"{middleware}.{kind}.sourcerange", "") for kind in ("ipallowlist", "ipwhitelist"))
    keys = {
        "forward_auth": _forward_auth_settings(middleware, defined, drafts),
        "allow_from": _split_list(ranges),
        "compress": is_true(defined.get(f"{middleware}.compress")),
    }
    return {key: value for key, value in keys.items() if value}


def _forward_auth_settings(middleware: str, defined: Labels, drafts: Mapping[str, ServiceDraft]) -> dict[str, Any] | None:
    """Return the `forward_auth` value, or None unless the middleware calls an imported service on its main port."""
    match = _FORWARD_AUTH_URL.fullmatch(defined.get(f"{middleware}.forwardauth.address", ""))
    if (
        not match
        or (auth_service := drafts.get(match[1])) is None
        or auth_service.listen_port not in (None, port := int(match[2] or 80))
    ):
        return None
    auth_service.listen_port = port
    headers = _split_list(defined.get(f"{middleware}.forwardauth.authresponseheaders", ""))
    return {"service": auth_service.name, "uri": match[3] or "/", **({"copy_headers": headers} if headers else {})}


def _report_unconverted(draft: ServiceDraft, rule: str, middleware: str, options: list[str], service_labels: Labels) -> None:
    """Block the routes of a rule if its middleware may restrict access, and otherwise note that it is not applied.

    Args:
        options: The middleware's labels, without their common prefix. The first pass has handled the service's own.
    """
    is_local = any(_MIDDLEWARE_PREFIX + key in service_labels for key in options)
    if is_local and not any(".forwardauth." in key for key in options):
        return
    if not options or any(map(_ACCESS_LABEL.search, options)):
        routes = _routes_matching(draft, parse_traefik_rule(rule, draft))
        draft.unconverted_access.setdefault(f"the middleware {middleware}", []).extend(routes)
    elif not all(
        ".chain." in key or _HTTPS_REDIRECT_LABEL.match(key) or _BUILT_IN_HEADER_LABEL.search(key) for key in options
    ):
        draft.note_unsupported("labels", f"the middleware {middleware} is defined on another service: it is not applied")


def _routes_matching(draft: ServiceDraft, pairs: list[tuple[str, str]]) -> list[dict[str, Any]]:
    """Return the routes that serve one of the (domain, path) pairs. Each is `draft.keys` or an item of its `routes`."""
    routes = (draft.keys, *draft.keys.get("routes", ()))
    return [
        route for route in routes if any((name, route.get("path", "/")) in pairs for name in as_list(route.get("domain")))
    ]


def _apply_to_routes(draft: ServiceDraft, rule: str, keys: Mapping[str, Any]) -> None:
    """Set `keys` on the routes that match `rule`. All domains of a route share its keys."""
    for route in _routes_matching(draft, parse_traefik_rule(rule, draft)):
        conflicts = any(route.get(key, value) != value for key, value in keys.items())
        route.update(keys)
        if conflicts:
            draft.deny_access(
                route, "labels", "the route had several allow lists or logins, but only one of each is supported"
            )
