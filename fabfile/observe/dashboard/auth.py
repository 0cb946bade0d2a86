"""Authenticate requests with a one-time link and a cookie.

Only the browser that opened the printed link gets access, not other local users who can reach the loopback interface.

- The link's first use sets a cookie, without which it then fails. It must never appear in a command line, which every
  local user can read.
- The page is served under an unguessable path, and the cookie is limited to that path. Browsers send cookies to every
  port of a host, so another user's server on this machine could otherwise read it.
- An unexpected Host header (DNS rebinding) or Origin header (cross-site request) is rejected.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from http.cookies import CookieError, SimpleCookie
from typing import Any

COOKIE_NAME = "nexus"
CSRF_HEADER = "HTTP_X_NEXUS"  # other sites need a CORS preflight to send it, and the dashboard never grants one


class Authenticator:
    """Authentication for the dashboard on `port`. `link` admits the first request that uses it."""

    def __init__(self, port: int) -> None:
        self._hosts = (f"127.0.0.1:{port}", f"localhost:{port}")
        self._token, self._uses = secrets.token_urlsafe(24), [1]
        self._cookie = secrets.token_urlsafe(32)
        self.base_path = f"/{secrets.token_urlsafe(16)}/"
        self.link = f"http://{self._hosts[0]}/open/{self._token}"

    def redeem_token(self, token: str, request: Mapping[str, Any]) -> bool:
        """Return whether this is the first use of the link, or a later one by the same browser."""
        if not secrets.compare_digest(self._token.encode(), token.encode()):
            return False
        try:
            self._uses.pop()
        except IndexError:
            return self.is_authenticated(request)
        return True

    @property
    def cookie_headers(self) -> list[str]:
        """The Set-Cookie values for the response to the link: for its own path, and for that of the page."""
        paths = (f"/open/{self._token}", self.base_path)
        return [f"{COOKIE_NAME}={self._cookie}; Path={path}; HttpOnly; SameSite=Lax" for path in paths]

    def rejection_reason(self, request: Mapping[str, Any]) -> str:
        """Return why a request (a WSGI environment) must be rejected, or an empty string if it may proceed."""
        host, origin = request.get("HTTP_HOST", ""), request.get("HTTP_ORIGIN")
        if host not in self._hosts:
            return "unexpected Host header"
        if origin is not None and origin != f"http://{host}":
            return "cross-site request"
        navigates = request.get("HTTP_SEC_FETCH_MODE") == "navigate" and request["REQUEST_METHOD"] == "GET"
        if request.get("HTTP_SEC_FETCH_SITE", "none") not in ("none", "same-origin") and not navigates:
            return "cross-site request"
        if request["REQUEST_METHOD"] != "GET" and (origin is None or CSRF_HEADER not in request):
            return "the request did not come from the dashboard page"
        return ""

    def is_authenticated(self, request: Mapping[str, Any]) -> bool:
        """Return whether the request has the session cookie."""
        try:
            morsel = SimpleCookie(request.get("HTTP_COOKIE", "")).get(COOKIE_NAME)
        except CookieError:
            return False
        return morsel is not None and secrets.compare_digest(morsel.value.encode(), self._cookie.encode())
