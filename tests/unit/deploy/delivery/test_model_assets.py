"""Tests for choosing the image assets that each worker extracts before a version is published."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fabfile.config.model.service import Published
from fabfile.config.services import parser
from fabfile.deploy.delivery.model import ImageAssets, assets_to_extract
from tests.support.messages import make_spec
from tests.support.samples.cluster import make_cluster

HOSTS = make_cluster(w1="worker", w2="worker", m1="manager").hosts
OLD, NEW = ImageAssets("web", "x:1", "/a"), ImageAssets("web", "x:2", "/a")


def planned_assets(image: str, before: dict[str, Any] | None, extra_fields: str = "") -> dict[str, tuple[ImageAssets, ...]]:
    """Plan the extraction. `before` has the fields of the published spec, or is None for a new service."""
    text = f"services: {{web: {{image: '{image}', port: 8080, assets: /a{extra_fields}}}, other: [run]}}"
    published = Published(services={"web": make_spec(**before)}) if before else Published()
    return assets_to_extract(parser.parse_services(text, Path("services.yml")), HOSTS, published)


def test_eligible_workers_extract_old_then_new_assets() -> None:
    """The order matters, because the last one extracted counts as the newest."""
    assert planned_assets("x:2", {"image": "x:1", "assets": "/a"}) == {"w1": (OLD, NEW), "w2": (OLD, NEW)}
    assert planned_assets("x:2", {"image": "x:1", "assets": "/a"}, ", labels: {host: w2}") == {"w2": (OLD, NEW)}


def test_old_image_is_searched_even_without_assets_key() -> None:
    """The first rollout after `assets` is added can then serve the old assets too."""
    assert planned_assets("x:2", {"image": "x:1"})["w1"] == (OLD, NEW)
    assert planned_assets("x:1", {"image": "x:1"})["w1"] == (OLD,)
    assert planned_assets("x:2", {"image": "x:1", "assets": "/b"})["w1"] == (ImageAssets("web", "x:1", "/b"), NEW)


def test_nothing_is_extracted_for_unchanged_or_new_service() -> None:
    """No browser has a page of a new service open."""
    assert (
        planned_assets("x:1", {"image": "x:1", "assets": "/a"})
        == planned_assets("x:1", None)
        == planned_assets("x:1", {"image": None})
        == {}
    )
