"""Warnings about the versions that hosts cannot get."""

from __future__ import annotations

from fabfile.deploy.delivery.plan import Reason, Unavailable, unavailable_warnings
from nexus_agents.protocol.delivery import Artifact, ArtifactKind, Need


def missing(service: str, host: str, build: str) -> Unavailable:
    image = Artifact(ArtifactKind.IMAGE, service, build)
    return Unavailable(Need(artifact=image, host=host, service=service, is_current=False), Reason.NO_ORIGIN)


def test_services_that_lack_the_same_image_share_a_warning() -> None:
    entries = [missing(service, f"w{n}", "a") for n in (1, 2, 3) for service in ("db", f"db-{n}")]
    database, web = unavailable_warnings([*entries, missing("web", "w1", "b"), missing("web", "w2", "c")])
    assert database.startswith("w1, w2, w3 cannot")
    assert "of db, db-1, db-2, db-3:" in database
    assert web.startswith("w1, w2 cannot")
