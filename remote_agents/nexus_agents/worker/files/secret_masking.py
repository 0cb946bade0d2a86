"""Mask a service's secrets in its output."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from urllib.parse import quote, quote_plus

from ..units.service import RUNTIME_DIR
from .staging import secret_values

MASK = "***"
MIN_SECRET_LENGTH = 4  # characters; a shorter value occurs in ordinary text, where masking would reveal it


def make_masker(instance: str) -> Callable[[str], str]:
    """Return a function that masks every secret value that this host has for the service."""
    values = secret_values(instance, RUNTIME_DIR)
    return lambda text: mask_secrets(text, values)


def mask_secrets(text: str, values: Iterable[str]) -> str:
    """Mask `values` in `text`, plain or URL-encoded. Multi-line values are masked per line, because logs split them."""
    forms = (form for value in values for form in (value, quote(value), quote(value, safe=""), quote_plus(value)))
    lines = {line.strip() for form in forms for line in form.splitlines()}
    secrets = sorted((line for line in lines if len(line) >= MIN_SECRET_LENGTH), key=len, reverse=True)
    for secret in secrets:
        text = text.replace(secret, MASK)
    # Long output is truncated at the start, so it may begin in the middle of a secret.
    overlaps = (n for s in secrets for n in range(MIN_SECRET_LENGTH, min(len(s), len(text)) + 1) if s.endswith(text[:n]))
    overlap = max(overlaps, default=0)
    return MASK + text[overlap:] if overlap else text
