"""Tests for local images (content-based names, shared layers, architecture) and registry logins."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Published
from fabfile.config.services import parser
from fabfile.deploy.delivery import model as uploads_model
from nexus_agents.protocol.image_archive import Layer, shared_layers
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, bare_facts


def inspected(**changes: Any) -> dict[str, Any]:
    return {
        "Id": "sha256:1",
        "Architecture": "amd64",
        "Created": "2026-01-01",
        "Size": 5,
        "RootFS": {"Type": "layers", "Layers": ["sha256:a", "sha256:b"]},
        "Config": {"Cmd": ["run"], "Env": ["A=b"], "Labels": None, "Hostname": ""},
        **changes,
    }


def test_local_image_name_depends_only_on_content() -> None:
    """A rebuild or a different Docker image ID must not change the name."""
    image = uploads_model.parse_local_image("ghcr.io/me/app:1", inspected())
    assert image.name.startswith("nexus.invalid/me/app:")
    rebuilt = inspected(Id="sha256:2", Created="2026-02-02", Config={"Cmd": ["run"], "Env": ["A=b"], "Image": "x"})
    assert uploads_model.parse_local_image("me/app:2", rebuilt).name == image.name
    others = (
        inspected(Config={"Cmd": ["run", "more"], "Env": ["A=b"]}),
        inspected(Architecture="arm64"),
        inspected(RootFS={"Layers": ["sha256:a", "sha256:c"]}),
    )
    assert image.name not in {uploads_model.parse_local_image("me/app", other).name for other in others}


@pytest.mark.parametrize(
    ("images", "count"),
    [([], 0), (["ab"], 2), (["abc"], 3), (["abcd", "x"], 3), (["bc"], 0), (["a", "acb"], 1), ([""], 0)],
)
def test_only_common_layer_prefix_is_shared(images: list[str], count: int) -> None:
    """Docker identifies a layer by all the layers below it."""
    assert shared_layers("abc", [[*map(Layer, image)] for image in images]) == [*map(Layer, "abc"[:count])]


def test_image_for_other_architecture_is_refused() -> None:
    image = uploads_model.parse_local_image("app", inspected(Architecture="arm64"))
    service = parser.parse_services("services: {web: {image: app, local: true}}", Path("services.yml")).entries[0]
    facts = {"w1": bare_facts(), "mw1": bare_facts(machine="aarch64")}
    assert uploads_model.eligible_hosts(service, CLUSTER.hosts, facts, Published()) == ("w1", "mw1")
    uploads_model.check_image_arch(image, service, ("amd64", "arm64"))
    with refused(Refusal.ARCHITECTURE_MISMATCH, naming=("app", "web", "arm64", "amd64")):
        uploads_model.check_image_arch(image, service, ("amd64",))
