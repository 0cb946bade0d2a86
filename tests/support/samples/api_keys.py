"""Random strings in the formats of providers' API keys. They are generated, so that no scanner reports this file."""

from __future__ import annotations

import base64
import json
import random
import string

_RANDOM = random.Random(1)  # noqa: S311  not real keys


def _text(length: int, alphabet: str = string.ascii_letters + string.digits) -> str:
    return "".join(_RANDOM.choices(alphabet, k=length))


def _jwt(**claims: str) -> str:
    parts = (base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in ({"alg": "HS256"}, claims))
    return ".".join((*parts, _text(43)))


AWS_KEY = "AKIA" + _text(16, string.ascii_uppercase + "234567")
SECRET_KEYS = {
    "Stripe": "sk_live_" + _text(99),
    "Stripe restricted": "rk_live_" + _text(24),
    "Stripe webhook": "whsec_" + _text(32),
    "AWS": AWS_KEY,
    "AWS secret": f'secretAccessKey:"{_text(40)}"',
    "AWS variable": f'\\"AWS_SECRET_ACCESS_KEY\\": \\"{_text(40)}\\"',
    "GitHub": "ghp_" + _text(36),
    "GitHub fine-grained": f"github_pat_{_text(22)}_{_text(59)}",
    "GitLab": "glpat-" + _text(20),
    "Slack": f"xoxb-{_text(12, string.digits)}-{_text(12, string.digits)}-{_text(24)}",
    "Slack webhook": f"https://hooks.slack.com/services/T{_text(10)}/B{_text(10)}/{_text(24)}",
    "OpenAI": f"sk-proj-{_text(74)}T3BlbkFJ{_text(74)}",
    "Anthropic": f"sk-ant-api03-{_text(93)}AA",
    "Google OAuth": "GOCSPX-" + _text(28),
    "SendGrid": f"SG.{_text(22)}.{_text(43)}",
    "npm": "npm_" + _text(36),
    "PyPI": "pypi-AgEIcHlwaS5vcmc" + _text(150),
    "DigitalOcean": "dop_v1_" + _text(64, "0123456789abcdef"),
    "Shopify": "shpat_" + _text(32, "0123456789abcdef"),
    "Supabase": "sb_secret_" + _text(31),
    "Supabase token": _jwt(iss="supabase", role="service_role"),
}
PUBLIC_KEYS = {
    "Stripe": "pk_live_" + _text(99),
    "Stripe variable": "STRIPE_PUBLISHABLE_KEY=pk_live_" + _text(24),
    "Stripe test": "sk_test_" + _text(24),
    "Stripe placeholder": "sk_live_" + "x" * 24,
    "Stripe prefix": 'key.startsWith("sk_live_")',
    "Google": "AIza" + _text(35),
    "Mapbox": "pk." + _jwt(u="ann", a=_text(25)).partition(".")[2],
    "Sentry": f"https://{_text(32, '0123456789abcdef')}@o1.ingest.sentry.io/1",
    "Supabase": "sb_publishable_" + _text(31),
    "Supabase token": _jwt(iss="supabase", role="anon"),
    "Supabase example": _jwt(iss="supabase-demo", role="service_role"),
    "AWS example": "AKIA" + "IOSFODNN7EXAMPLE",
    "AWS example secret": "aws_secret_access_key = wJalrXUtnFEMI/K7MDENG/" + "bPxRfiCYEXAMPLEKEY",
    "AWS presigned URL": f"https://a.test/a?X-Amz-Credential={AWS_KEY}%2F20270101%2Fus-east-1%2Fs3%2Faws4_request",
    "AWS older presigned URL": f"https://a.test/a?AWSAccessKeyId={AWS_KEY}&Expires=1",
    "AWS signing key": f'"RawSecretAccessKey": "{_text(43)}="',
    "base64": f"data:image/png;base64,iVBOR{AWS_KEY}AAAA",
    "GitHub example": "gho_" + "16C7e42F292c6912E7710c838347Ae178B4a",
    "Slack example": "https://hooks.slack.com/services/T00000000/B00000000/" + "X" * 24,
}
