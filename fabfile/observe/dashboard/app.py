"""The dashboard's WSGI application."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Any
from urllib.parse import parse_qs

from ...common.errors import InputError, NexusError
from ...session.console.names import project_app, spell_name
from .auth import Authenticator
from .collector import SharedState
from .command_runner import CommandRunner
from .model.actions import AllowedNames, build_action_argv
from .model.page import build_page
from .render import LEVEL_SYMBOLS, TEMPLATE_DIRECTORY, render_page, render_parts

_PAGE_CSP = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'"
_REPORT_CSP = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"  # a drill report is one file with no scripts
_COMMON_CSP = "; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_STATIC_FILES = {"page.css": "text/css", "page.js": "text/javascript"}
_LEVEL_COLORS = {"ok": "#00745a", "warn": "#8a5a00", "bad": "#b93a0a", "off": "#586474"}
_MAX_BODY_BYTES = 10_000
_RERENDER_INTERVAL = 5.0  # seconds; parts that depend on the time are rendered again even if the state is unchanged
_MIN_UPDATE_INTERVAL = 0.1  # seconds between updates sent to a browser
ACCESS_DENIED_MESSAGE = (
    "Access denied. The link from the dashboard command works in one browser. To use another, run it again."
)

StartResponse = Callable[..., Any]
LogStreamer = Callable[[str, str], Iterator[list[str]]]


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. `policy` is its Content Security Policy."""

    status: str
    content_type: str
    body: Iterable[bytes]
    headers: tuple[tuple[str, str], ...] = ()
    policy: str = _PAGE_CSP


def text_response(status: str, text: str) -> Response:
    """Return a plain-text response. `status` is a WSGI status, such as `404 Not Found`."""
    return Response(status, "text/plain; charset=utf-8", [f"{text}\n".encode()])


class DashboardApp:
    """The WSGI application that serves the page, its event streams and its actions.

    Args:
        runner: Runs commands for the page. None in read-only mode.
        logs: Streams the log lines of a source, given its kind and name.
        refresh: Requests a full check.
        reports: The directory of the drill reports.
        drills: The names of the drills that the page may start.
    """

    def __init__(
        self,
        state: SharedState,
        auth: Authenticator,
        runner: CommandRunner | None,
        logs: LogStreamer,
        refresh: Callable[[], None],
        reports: Path,
        drills: tuple[str, ...] = (),
    ) -> None:
        self._state, self._auth, self._runner, self._logs = state, auth, runner, logs
        self._refresh, self._reports, self._drills = refresh, reports, drills
        self._render_cache: tuple[tuple[int, ...], dict[str, str]] = (), {}
        self._render_lock = Lock()

    def __call__(self, request: Mapping[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        response = self._handle(request)
        start_response(
            response.status,
            [
                ("Content-Type", response.content_type),
                ("Content-Security-Policy", response.policy + _COMMON_CSP),
                ("Cache-Control", "no-store"),
                ("X-Content-Type-Options", "nosniff"),
                ("Referrer-Policy", "same-origin"),
                ("Cross-Origin-Opener-Policy", "same-origin"),
                ("Cross-Origin-Resource-Policy", "same-origin"),
                *response.headers,
            ],
        )
        return response.body

    def _handle(self, request: Mapping[str, Any]) -> Response:
        if reason := self._auth.rejection_reason(request):
            return text_response("403 Forbidden", f"Refused: {reason}.")
        path, base_path = str(request.get("PATH_INFO", "")), self._auth.base_path
        if path.startswith("/open/") and self._auth.redeem_token(path.removeprefix("/open/"), request):
            headers = (("Location", base_path), *(("Set-Cookie", value) for value in self._auth.cookie_headers))
            return Response("303 See Other", "text/plain", [b""], headers)
        if not path.startswith(base_path) or not self._auth.is_authenticated(request):
            return text_response("403 Forbidden", ACCESS_DENIED_MESSAGE)
        name = path.removeprefix(base_path)
        if request["REQUEST_METHOD"] == "POST":
            return self._post(name, request)
        return self._get(name, parse_qs(str(request.get("QUERY_STRING", ""))))

    def _get(self, name: str, query: Mapping[str, list[str]]) -> Response:
        if name == "":
            page = build_page(self._state.current, time.time())
            html = render_page(page, self._runner is None, self._drills)
            return Response("200 OK", "text/html; charset=utf-8", [html.encode()])
        if name in _STATIC_FILES:
            return Response("200 OK", f"{_STATIC_FILES[name]}; charset=utf-8", [(TEMPLATE_DIRECTORY / name).read_bytes()])
        if name.removesuffix(".svg") in LEVEL_SYMBOLS:
            return Response("200 OK", "image/svg+xml", [_render_icon(name.removesuffix(".svg"))])
        if name == "live":
            return Response("200 OK", "text/event-stream", self._stream_updates())
        if name == "logs":
            return self._stream_logs(query.get("kind", [""])[0], query.get("name", [""])[0])
        if (report := re.fullmatch(r"drills/(\w[\w.-]*\.html)", name)) and (self._reports / report[1]).is_file():
            return Response(
                "200 OK", "text/html; charset=utf-8", [(self._reports / report[1]).read_bytes()], policy=_REPORT_CSP
            )
        return text_response("404 Not Found", "Not found.")

    def _post(self, name: str, request: Mapping[str, Any]) -> Response:
        try:
            body = json.loads(request["wsgi.input"].read(_MAX_BODY_BYTES) or b"{}")
            self._run_action(name, body if isinstance(body, dict) else {})
        except ValueError, RecursionError:
            return text_response("400 Bad Request", "the request body is not valid JSON")
        except NexusError as error:
            return text_response("409 Conflict", f"{error.message}; {error.hint}" if error.hint else error.message)
        return Response("204 No Content", "text/plain", [])

    def _run_action(self, name: str, body: Mapping[str, Any]) -> None:
        if name == "look":
            self._refresh()
        elif self._runner is None:
            raise InputError(["the dashboard is read-only"], "restart the dashboard without --read-only")
        elif name == "run":
            self._runner.start(build_action_argv(self._allowed_names(), body.get("action"), body.get("values")))
        elif name == "answer":
            self._runner.answer(body.get("number"), str(body.get("text", "")))
        elif name == "stop":
            self._runner.interrupt()
        else:
            raise InputError(["unknown action"], "reload the page")

    def _allowed_names(self) -> AllowedNames:
        state = self._state.current
        services = state.known_services.services
        project = project_app(state.cluster)  # the command resolves the name in this project
        return AllowedNames(
            {s.name: spell_name(project, s.app, s.name) for s in services},
            [h.name for h in state.cluster.hosts],
            self._drills,
        )

    def _stream_updates(self) -> Iterator[bytes]:
        """Yield server-sent events: changed parts, the current command and, at least once a second, the data's age."""
        version, sent, run = -1, dict[str, str](), None
        while True:
            version = self._state.wait(version, 1.0)
            parts = self._cached_parts(version)
            if changed := {part: html for part, html in parts.items() if sent.get(part) != html}:
                yield _encode_event("parts", changed)
                sent = parts
            if self._runner and self._runner.last is not run:
                run = self._runner.last
                yield _encode_event("run", run.json() if run else None)
            state = self._state.current
            yield _encode_event("now", {"cluster": state.status_at, "hosts": state.hosts_at})
            time.sleep(_MIN_UPDATE_INTERVAL)

    def _cached_parts(self, version: int) -> dict[str, str]:
        """Return the rendered parts, which all open pages share."""
        now = time.time()
        key = (version, int(now / _RERENDER_INTERVAL), self._state.current.is_current(now))
        with self._render_lock:
            if self._render_cache[0] != key:
                self._render_cache = key, render_parts(build_page(self._state.current, now), self._runner is None)
            return self._render_cache[1]

    def _stream_logs(self, kind: str, name: str) -> Response:
        try:
            lines = self._logs(kind, name)
        except NexusError as error:
            return text_response("404 Not Found", error.message)
        return Response("200 OK", "text/event-stream", (_encode_event("lines", new) for new in lines))


def _encode_event(name: str, value: object) -> bytes:
    return f"event: {name}\ndata: {json.dumps(value)}\n\n".encode()


def _render_icon(level: str) -> bytes:
    shape = f'<rect width="32" height="32" rx="{6 if level == "bad" else 16}" fill="{_LEVEL_COLORS[level]}"/>'
    attributes = 'x="16" y="23" font-size="20" text-anchor="middle" fill="#fff" font-family="sans-serif"'
    symbol = f"<text {attributes}>{LEVEL_SYMBOLS[level]}</text>"
    return f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32">{shape}{symbol}</svg>'.encode()
