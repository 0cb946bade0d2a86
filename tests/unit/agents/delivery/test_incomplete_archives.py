"""An archive may omit the base layers that its reader skips, but no others."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nexus_agents.protocol.image_archive import ArchiveError, ImageArchive, Layer, describe_blob, read_saved_image


def test_only_skipped_layers_may_be_missing(tmp_path: Path) -> None:
    base, top = (f"sha256:{digit * 64}" for digit in "12")
    image: Any = SimpleNamespace(name="app:1", layers=(base, top))
    (tmp_path / "top").write_bytes(b"content")
    config = json.dumps({"rootfs": {"diff_ids": image.layers}}).encode()
    archive = ImageArchive(image, config, (describe_blob(top, tmp_path / "top"),))
    (tmp_path / "saved").write_bytes(b"".join(archive.stream([Layer(base)])))
    assert [layer.content for layer, _ in read_saved_image(image, tmp_path / "saved", 1).blobs] == [top]
    with pytest.raises(ArchiveError, match="moby/moby#49473"):
        read_saved_image(image, tmp_path / "saved", 0)
