"""Render the Jinja templates of files installed on hosts."""

from __future__ import annotations

import json
from functools import cache

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from .resources import TEMPLATES_DIR


@cache
def _jinja_environment() -> Environment:
    # autoescape is for HTML; these templates render HCL, systemd units and a Caddyfile, which need different quoting
    env = Environment(  # noqa: S701
        loader=FileSystemLoader(TEMPLATES_DIR),
        undefined=StrictUndefined,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    env.filters["hcl"] = quote_hcl
    return env


def quote_hcl(value: object) -> str:
    """Quote an HCL string. Validation rejects `${` in hosts.yml, but it is escaped too so that Consul never expands it."""
    return json.dumps(str(value)).replace("${", "$${").replace("%{", "%%{")


def render_template(template: str, view: object) -> str:
    """Render a template with `view` as `v`. Raises jinja2.UndefinedError if the template uses a missing attribute."""
    return _jinja_environment().get_template(template).render(v=view)
