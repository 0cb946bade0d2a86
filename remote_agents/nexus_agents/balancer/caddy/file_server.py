"""Caddy handlers that serve static files."""

from __future__ import annotations

from ...common.versioned_assets import VERSIONED_ASSET
from ..routes import Route
from ..static_files import SLOTS
from .proxy import RETRY_AFTER, Json, hide_server_header, response_headers, route_matcher, subroute, text_response

STATIC_LINKS_DIR = "/var/lib/nexus-balancer/static"  # see `static_files`
_REQUEST_PATH = "{http.request.uri.path}"
# `file_server` finds a file by the cleaned path, but redirects to the original one, such as `/\other.example?/../docs`.
_NO_PARENT_SEGMENT: Json = {"expression": '!({http.request.orig_uri.path} + "/").contains("/../")'}
_IS_ASSET = {"path_regexp": {"pattern": r"\.(m?js|css|json|map|wasm|woff2?|[ot]tf|png|jpe?g|gif|svg|webp|avif|ico)$"}}
# The deploy derives a file's mtime from its content. That makes a good ETag, but a meaningless date.
_STRIP_DATE_HEADERS: Json = {
    "handler": "headers",
    "request": {"delete": ["If-Modified-Since", "If-Unmodified-Since"]},
    "response": {"deferred": True, "delete": ["Last-Modified"]},
}


def file_handlers(route: Route, directory: str) -> list[Json]:
    """Return handlers that serve GET and HEAD requests for files and for directories with an index.html.

    Other requests pass to the next handler. A file matcher guards `file_server`, which would respond with an error to some
    paths, such as those with a very long segment.
    """
    if not route.static_sha256:
        return []
    versions = [_version_route(f"{directory}/{route.service}/{slot}", slot == SLOTS[0]) for slot in SLOTS]
    guarded = {"match": [_NO_PARENT_SEGMENT], "handle": [subroute(versions)]}
    return [subroute([guarded])]


def _version_route(root: str, is_published: bool) -> Json:
    file_exists = {"root": root, "try_files": [_REQUEST_PATH, f"{_REQUEST_PATH}/index.html"]}
    server = {"handler": "file_server", "root": root, "index_names": ["index.html"], "pass_thru": True}
    names = {} if is_published else {"path_regexp": {"pattern": VERSIONED_ASSET}}
    return {"match": [{"method": ["GET", "HEAD"], "file": file_exists, **names}], "handle": [_STRIP_DATE_HEADERS, server]}


def static_site_route(route: Route, directory: str, before: list[Json]) -> Json:
    """Return the route of a service that consists only of files. The handlers in `before` run first."""
    first = [hide_server_header(), *response_headers(route), *_trailing_slash_redirect(route), *before]
    site_dir = f"{directory}/{route.service}"
    handle = [*first, *file_handlers(route, directory), *_spa_fallback(route, site_dir), *_not_found_handlers(site_dir)]
    return {"match": [route_matcher(route)], "handle": handle, "terminal": True}


def _trailing_slash_redirect(route: Route) -> list[Json]:
    """Redirect `/docs` to `/docs/`, so that relative links work. Without `strip`, Caddy does this itself."""
    if not (route.strip and route.path):
        return []
    redirect = text_response(308, "", {"Location": [f"{route.path}/"]})
    return [subroute([{"match": [{"path": [route.path]}], "handle": [redirect]}])]


def _spa_fallback(route: Route, site_dir: str) -> list[Json]:
    """Serve the site's index.html for a path without a file. A browser must not get it in place of a missing asset."""
    if not route.spa:
        return []
    root, page = f"{site_dir}/{SLOTS[0]}", f"{'' if route.strip else route.path}/index.html"
    is_page = {"method": ["GET", "HEAD"], "file": {"root": root, "try_files": [page]}, "not": [_IS_ASSET]}
    server = {"handler": "file_server", "root": root, "canonical_uris": False}
    return [subroute([{"match": [is_page], "handle": [_STRIP_DATE_HEADERS, {"handler": "rewrite", "uri": page}, server]}])]


def _not_found_handlers(site_dir: str) -> list[Json]:
    """Respond with 404, using the site's own page if it has one, or with 503 if the site's files are not on this host."""
    root, page = f"{site_dir}/{SLOTS[0]}", "/404.html"
    unconditional = {"handler": "headers", "request": {"delete": ["If-None-Match", "If-Match", "If-Range", "Range"]}}
    server = {"handler": "file_server", "root": root, "status_code": "404", "canonical_uris": False, "pass_thru": True}
    custom_page = {
        "match": [{"file": {"root": root, "try_files": [page]}}],
        "handle": [unconditional, _STRIP_DATE_HEADERS, {"handler": "rewrite", "uri": page}, server],
    }
    files_missing = {
        "match": [{"not": [{"file": {"root": site_dir, "try_files": [f"/{SLOTS[0]}/"]}}]}],
        "handle": [text_response(503, "This site's files are not available yet.\n", RETRY_AFTER)],
    }
    return [subroute([custom_page, files_missing]), text_response(404, "Page not found.\n")]
