"""Keep development settings out of production. `init` and `service.import` share these rules."""

from __future__ import annotations

import re

# A prefix is allowed only from this list: STRIPE_SECRET_KEY or CLIENT_SECRET come from an external service.
_SIGNING_KEY = re.compile(
    r"((APP|DJANGO|FLASK|RAILS|SERVER|BACKEND)_)?(SECRET(_?KEY(_BASE)?|_TOKEN)?"
    r"|(SESSION|COOKIE|CSRF|WTF_CSRF|SIGNING|(NEXT_?|BETTER_)?AUTH|PAYLOAD|(ACCESS_|REFRESH_)?TOKEN"
    r"|(ADMIN_)?JWT(_ACCESS|_REFRESH)?(_TOKEN)?)_SECRET(_KEY)?|((SESSION|COOKIE|JWT)_)?SIGNING_KEY|(SESSION|COOKIE|JWT)_KEY)",
    re.IGNORECASE,
)
_PLACEHOLDER_PHRASE = re.compile(
    r"(change|replace)[\W_]?(me|this|it|with|in)|fill[\W_]?(me|in|this)|fix[\W_]?me|insecure|placeholder|passw[o0]rd|secret"
    r"|example|^<.*>$|^\[.*\]$|^\{\{.*\}\}$|^\.\.\.$|x{6}|^(?P<repeated>\w)(?P=repeated)*$|^(abc)?123[0-9]{0,7}$"
    r"|(^|[\W_])(your|todo|dummy)([\W_]|$)",
    re.IGNORECASE,
)
_PLACEHOLDER_WORD = re.compile(
    r"((my|some|a|super|very|not|top|db|app|dev|development|local|test|testing|demo|sample|default|admin|root|user|guest|pass"
    r"|pwd|key|token|api|random|string|long|strong|secure|unsafe|value|here|foo|bar|qwerty|postgres|postgresql|mysql|mariadb"
    r"|mongo|redis|minio|rabbitmq)[\W_]*)+[0-9]{0,6}!?",
    re.IGNORECASE,
)


def is_placeholder(value: str) -> bool:
    """Return whether the value of a password or key is empty, well known, or asks to be replaced."""
    return not value or bool(_PLACEHOLDER_PHRASE.search(value) or _PLACEHOLDER_WORD.fullmatch(value))


def is_signing_key(variable: str) -> bool:
    """Return whether only the application itself must know the variable's value, so that any random value works."""
    return bool(_SIGNING_KEY.fullmatch(variable))
