"""Secrets in a project's own files reach neither the output nor the load balancers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.lab import Lab
from tests.support.samples.api_keys import SECRET_KEYS

KEY = SECRET_KEYS["Stripe"]


@pytest.fixture
def project(lab: Lab) -> Iterator[Path]:
    """The project's directory, with a key in `leaky/app.js`."""
    directory = lab.inventory.parent
    (directory / "leaky").mkdir()
    (directory / "leaky/app.js").write_text(f'Stripe("{KEY}")\n')
    yield directory
    (directory / "leaky/app.js").unlink()
    (directory / "leaky").rmdir()
    (directory / "services.yml").unlink(missing_ok=True)


def test_plan_shows_no_content_of_a_mounted_file(lab: Lab, project: Path) -> None:
    service = {"command": ["sleep", "infinity"], "files": ["leaky/app.js:/etc/app.js"]}
    (project / "services.yml").write_text(json.dumps({"services": {"web": service}}))
    for option in ("--verbose", "--json"):
        result = lab.inv("plan", option)
        assert (result.returncode, KEY in result.stdout + result.stderr) == (2, False), result.stderr


def test_site_with_a_secret_key_is_not_uploaded(lab: Lab, project: Path) -> None:
    (project / "services.yml").write_text("services: {site: {static: leaky, domain: leaky.lab.test}}")
    result = lab.inv("deploy", "--yes")
    assert (result.returncode, "static_allow" in result.stderr, KEY in result.stdout + result.stderr) == (1, True, False)
    assert lab.run("lb1", "grep -rls sk_live_ /var/lib/nexus*", check=False) == ""
