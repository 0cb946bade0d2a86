"""Find the secret API keys of well-known providers in a file's content.

Only formats that are always secret are listed. Keys that are meant for browsers, such as Stripe's `pk_live_` and Google's
`AIza`, match none of them, and neither do Stripe's test keys.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from mmap import mmap
from typing import NamedTuple

_AWS_SECRET_VALUE = rb"""[\\"'` ]{0,4}[:=][\\"'` ]{0,4}[A-Za-z0-9+/]{40}(?![A-Za-z0-9+/=])"""  # only its name identifies it
# Each pattern starts with a literal, which `re` finds much faster than alternatives, and has a bounded length. The cost
# is therefore linear. What precedes a key is mostly ignored, because it can be an escape such as `\n` or `%22`.
_FORMATS = tuple(
    (kind, re.compile(pattern))
    for kind, pattern in (
        ("a Stripe secret key", rb"k_live_(?<=[sr]k_live_)[A-Za-z0-9]{20,250}"),
        ("a Stripe webhook secret", rb"whsec_[A-Za-z0-9]{32,64}"),
        # Not inside base64 data, and not in a presigned URL, which has the key's ID but is meant to be public.
        (
            "an AWS access key",
            rb"AKIA(?:(?<![A-Za-z0-9+]AKIA)|(?<=\\[nrt]AKIA)|(?<=%..AKIA)|(?<=\\u00..AKIA))(?<!AWSAccessKeyId=AKIA)"
            rb"[A-Z0-9]{16}(?![A-Za-z0-9+]|(?:\\?/|%2[Ff]|\\u002[Ff])\d{8})",
        ),
        ("an AWS secret key", rb"ecret_?[Aa]ccess_?[Kk]ey" + _AWS_SECRET_VALUE),
        ("an AWS secret key", rb"SECRET_ACCESS_KEY" + _AWS_SECRET_VALUE),
        ("a GitHub token", rb"gh[pousr]_[A-Za-z0-9]{36}"),
        ("a GitHub token", rb"github_pat_\w{82}"),
        ("a GitLab token", rb"glpat-[\w-]{20}"),
        ("a Slack token", rb"xox[bp]-\d{10,13}-[A-Za-z0-9-]{20,100}"),
        ("a Slack webhook URL", rb"hooks\.slack\.com/services/T\w{8,12}/B\w{8,12}/[A-Za-z0-9]{24}"),
        ("an OpenAI key", rb"T3BlbkFJ[\w-]{20}"),
        ("an Anthropic key", rb"sk-ant-[a-z]{3,5}\d\d-[\w-]{80}"),
        ("a Google OAuth secret", rb"GOCSPX-[\w-]{28}"),
        ("a SendGrid key", rb"SG\.[\w-]{22}\.[\w-]{43}(?![\w-])"),
        ("an npm token", rb"npm_[A-Za-z0-9]{36}(?!\w)"),
        ("a PyPI token", rb"pypi-AgEIcHlwaS5vcmc[\w-]{50}"),
        ("a DigitalOcean token", rb"_v1_(?<=do[opr]_v1_)[a-f0-9]{64}"),
        ("a Shopify secret", rb"shp(?:at|ss)_[a-fA-F0-9]{32}"),
        ("a Supabase secret key", rb"sb_secret_[\w-]{31}"),
    )
)
# Placeholders, and the examples in the documentation of AWS and GitHub. Fewer than one random key in a million matches.
_EXAMPLE = re.compile(rb"(?i)example|x{8}|0{8}|your[_-]?(?:api|key|secret|token|access)|16C7e42F292c6912|1B4a2e77838347a7")
# Supabase's public and secret keys are both JSON Web Tokens, and differ only in their role.
_JWT_PAYLOAD = re.compile(rb"\.(eyJ[\w-]{20,1000})\.")
_SERVICE_ROLE = re.compile(rb'"role": ?"service_role"')
_INLINE_SOURCE_MAP = re.compile(rb"sourceMappingURL=data:application/json;(?:charset=[\w-]{1,10};)?base64,([A-Za-z0-9+/]+)")


class SecretKey(NamedTuple):
    """Where a key is, without the key itself.

    Attributes:
        kind: Such as `a GitHub token`.
        offset: In bytes.
    """

    kind: str
    offset: int


def find_secret_key(content: bytes | mmap) -> SecretKey | None:
    """Return one secret key in the content or in its inline source maps, or None if there is none."""
    if key := next(_find_keys(content), None):
        return key
    for source_map in _INLINE_SOURCE_MAP.finditer(content):
        if key := next(_find_keys(_decode_base64(source_map[1])), None):
            return SecretKey(f"{key.kind} in a source map", source_map.start())
    return None


def _find_keys(content: bytes | mmap) -> Iterator[SecretKey]:
    for kind, pattern in _FORMATS:
        yield from (SecretKey(kind, match.start()) for match in pattern.finditer(content) if not _EXAMPLE.search(match[0]))
    for match in _JWT_PAYLOAD.finditer(content):
        claims = _decode_base64(match[1])
        if _SERVICE_ROLE.search(claims) and b"supabase-demo" not in claims:  # the issuer of its local development stack
            yield SecretKey("a Supabase secret key", match.start())


def _decode_base64(text: bytes) -> bytes:
    """Decode either alphabet, without padding. Text of any length is accepted."""
    return base64.b64decode(text.replace(b"-", b"+").replace(b"_", b"/") + b"A" * (-len(text) % 4))
