"""A registry's image never takes the place of one that only some workers have built or loaded."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from fabfile.common.errors import NexusError
from fabfile.deploy.delivery import registry_images, tags
from nexus_agents.protocol.call_messages import Lookup
from tests.support.samples.plans import parse_application

LOCAL, FOREIGN = (f"sha256:{digit * 64}" for digit in "12")


def test_local_image_on_only_one_worker_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_images, "query_registry", lambda *_: Lookup(FOREIGN))
    resolver = tags._Resolver(MagicMock(), print)
    resolver._stored = {("w1", "app:1"): tags._StoredImage(LOCAL, {"Id": LOCAL}), ("w2", "app:1"): None}
    with pytest.raises(NexusError, match="local image on w1, but not on w2"):
        resolver.resolve(parse_application("", web={"image": "app:1"}).service("web"), None, ["w1", "w2"], is_pulled=False)
