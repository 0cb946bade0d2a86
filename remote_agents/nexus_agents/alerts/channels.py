"""Send a notification by webhook, ntfy, Slack, Telegram or email."""

from __future__ import annotations

import json
import re
import smtplib
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from email.message import EmailMessage
from email.utils import formatdate
from typing import Any
from urllib.parse import urlsplit

from ..common.runtime import now
from ..protocol.alerts import Notification, NotificationState
from ..protocol.codec import from_data, to_data

TIMEOUT = 10.0  # seconds of socket inactivity
SMTP_DEADLINE = 13.0  # seconds in total for the server to accept an email; less than `sender.TIMEOUT`
ChannelConfig = Mapping[str, Any]  # a channel under `alerts` in hosts.yml, with its secrets substituted


def send(job: Mapping[str, Any]) -> str:
    """Send a notification to one channel. Return a warning, which is usually empty.

    Args:
        job: "kind" is a key of `CHANNELS`, "to" is the channel's configuration, and "message" is the notification.
    """
    return CHANNELS[job["kind"]](job["to"], from_data(Notification, job["message"])) or ""


def ping_heartbeat(job: Mapping[str, Any]) -> str:
    """Send a GET request to `job["to"]["url"]`, as heartbeat monitors expect."""
    _request(job["to"]["url"])
    return ""


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """A handler that refuses redirects. Following one would turn a POST into a GET and silently lose the message."""

    def redirect_request(self, *_: Any) -> None:
        return None


def _request(url: str, body: str | None = None, headers: Mapping[str, str] | None = None) -> None:
    """Send a GET, or a POST if there is a body. Raises OSError, quoting the response, if the status is not 2xx."""
    content = None if body is None else body.encode("utf-8", "replace")
    request = urllib.request.Request(url, content, {"User-Agent": "nexus-ops"})  # noqa: S310
    for name, value in (headers or {}).items():
        request.add_header(name, value)
    try:
        with urllib.request.build_opener(_NoRedirect).open(request, timeout=TIMEOUT) as response:
            response.read(1)
    except urllib.error.HTTPError as error:
        detail = error.read(300).decode("utf-8", "replace")
        raise OSError(f"{error.code} {error.reason}: {detail}".rstrip(": ")) from None


def _post(url: str, value: object, headers: Mapping[str, str] | None = None) -> None:
    _request(url, json.dumps(value, ensure_ascii=False), {"Content-Type": "application/json", **(headers or {})})


def _send_webhook(config: ChannelConfig, message: Notification) -> None:
    data = to_data(message)
    payload = {key: data[key] for key in ("id", "title", "text", "state", "cluster", "urgent", "at")} | {
        "apps": message.apps
    }
    template = config.get("body")
    if not template:
        _post(config["url"], payload, config.get("headers"))
        return
    substitutions = {f"{{{key}}}": str(payload[key]) for key in ("title", "text", "state", "cluster", "id")}
    is_json = _is_json(_substitute(template, dict.fromkeys(substitutions, "x")))
    body = _substitute(template, {key: json.dumps(text)[1:-1] if is_json else text for key, text in substitutions.items()})
    content_type = "application/json" if is_json else "text/plain; charset=utf-8"
    _request(config["url"], body, {"Content-Type": content_type, **config.get("headers", {})})


def _substitute(template: str, substitutions: Mapping[str, str]) -> str:
    """Replace the placeholders in a single pass, so that substituted text is not expanded again."""
    return re.sub("|".join(map(re.escape, substitutions)), lambda match: substitutions[match[0]], template)


def _is_json(text: str) -> bool:
    try:
        return isinstance(json.loads(text), (dict, list))
    except ValueError:
        return False


def _truncate(text: str, max_bytes: int, encoding: str = "utf-8") -> str:
    """Shorten `text` to at most `max_bytes`, because receivers reject longer messages entirely."""
    encoded = text.encode(encoding, "replace")
    return text if len(encoded) <= max_bytes else f"{encoded[: max_bytes - 4].decode(encoding, 'ignore')}…"


def _send_ntfy(config: ChannelConfig, message: Notification) -> None:
    server, _, topic = config["url"].rstrip("/").rpartition("/")
    tag = {NotificationState.FIRING: "warning", NotificationState.RESOLVED: "white_check_mark"}.get(message.state, "wave")
    payload = {
        "topic": topic,
        "title": message.title,
        "message": _truncate(message.text, 4096),
        "tags": [tag],
        "priority": 5 if message.urgent else 3,
    }
    _post(server, payload, {"Authorization": f"Bearer {config['token']}"} if config.get("token") else None)


def _send_slack(config: ChannelConfig, message: Notification) -> None:
    text = f"*{message.title}*\n{message.text}"
    _post(config["url"], {"text": text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")})


def _send_telegram(config: ChannelConfig, message: Notification) -> None:
    text = _truncate(f"{message.title}\n\n{message.text}", 2 * 4096, "utf-16-le")
    payload = {"chat_id": config["chat"], "text": text, "disable_web_page_preview": True}
    _post(f"{config['url'].rstrip('/')}/bot{config['token']}/sendMessage", payload)


def _send_email(config: ChannelConfig, message: Notification) -> str:
    """Send an email, with implicit TLS on port 465 and STARTTLS on other ports, unless hosts.yml disables TLS."""
    started, mail = now(), EmailMessage()
    mail["Subject"], mail["From"], mail["To"] = message.title, config["from"], ", ".join(config["to"])
    mail["Date"] = formatdate(message.at)
    mail["Message-ID"] = f"<{message.id}@{message.cluster}.nexus-ops.invalid>"  # lets mail clients hide duplicates
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(message.text)
    address = urlsplit(f"//{config['server']}")
    host, port = str(address.hostname), address.port or 587
    tls, context = config.get("tls", True), ssl.create_default_context()
    with (
        _SmtpTls(host, port, timeout=TIMEOUT, context=context) if tls and port == 465 else _Smtp(host, port, timeout=TIMEOUT)
    ) as server:
        if tls and port != 465:
            server.starttls(context=context)
        if config.get("user"):
            server.login(config["user"], config["password"])
        if server.sock:  # the final reply must arrive or time out before this process is killed
            server.sock.settimeout(min(TIMEOUT, max(SMTP_DEADLINE - (now() - started), 1.0)))
        try:
            refused = server.send_message(mail)
        except smtplib.SMTPServerDisconnected as error:
            if isinstance(error.__context__, TimeoutError) and server.last_sent.endswith(b"\r\n.\r\n"):
                return "sent, but not acknowledged"  # the server may be scanning it; a retry would send a duplicate
            raise
    return f"recipients refused: {', '.join(sorted(refused))}" if refused else ""


class _RecordingMixin:
    """A mixin that records the last bytes sent, to detect the lone dot that ends an SMTP message."""

    last_sent = b""

    def send(self, s: Any) -> None:
        super().send(s)  # type: ignore[misc]
        self.last_sent = s.encode() if isinstance(s, str) else bytes(s[-5:])


class _Smtp(_RecordingMixin, smtplib.SMTP): ...


class _SmtpTls(_RecordingMixin, smtplib.SMTP_SSL): ...


CHANNELS: Mapping[str, Callable[[ChannelConfig, Notification], str | None]] = {
    "webhook": _send_webhook,
    "ntfy": _send_ntfy,
    "slack": _send_slack,
    "telegram": _send_telegram,
    "email": _send_email,
}
