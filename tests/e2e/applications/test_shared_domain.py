"""Two applications share a domain by path."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.repositories import ENTRY_POINTS, application
from tests.e2e.support.workloads import is_serving

DOMAIN = "portal.lab.test"
_SERVER = "cd /tmp; echo $NEXUS_APP >index.html; exec busybox httpd -f -p $PORT"
SITE, API = (LoadTarget("127.0.7.6", DOMAIN, path) for path in ("/", "/api/"))


def definition(app: str, **keys: Any) -> dict[str, Any]:
    web = {"command": ["sh", "-c", _SERVER], "port": 8080, "replicas": 1, "domain": DOMAIN, **keys}
    return {"app": app, "cluster": ENTRY_POINTS, "services": {"web": web}}


def get(target: LoadTarget) -> tuple[int, bytes]:
    return fetch(target, make_tls_context(target))


def test_guest_serves_its_path_under_the_owners_rules(services_lab: Lab, tmp_path: Path) -> None:
    share = {"/api": "billing"}
    with (
        application(tmp_path / "portal", definition("portal", share=share)) as owner,
        application(tmp_path / "billing", definition("billing", path="/api", strip=True)) as guest,
    ):
        eventually(lambda: is_serving(SITE) and is_serving(API))
        assert (get(SITE), get(API)) == ((200, b"portal\n"), (200, b"billing\n"))

        owner.commit({"services.yml": definition("portal", share=share, allow_from=["203.0.113.7/32"])})
        owner.inv_ok("deploy", "--yes")
        eventually(lambda: get(API)[0] == 403)
        assert "nothing changed" in guest.inv_ok("deploy", "--yes")

        guest.commit({"services.yml": definition("billing", path="/other")})
        assert "belongs to the application portal" in guest.refusal("deploy", "--yes")
        owner.commit({"services.yml": definition("portal")})
        assert "no longer be shared" in owner.refusal("deploy", "--yes")
        assert "no longer be shared" in owner.refusal("app.remove", "portal", "--yes")
