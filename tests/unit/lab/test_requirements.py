"""Engines that cannot run the lab are refused by name."""

from __future__ import annotations

from typing import Any

import pytest

from fabfile.lab.requirements import unsupported_engine

ENGINE = {"OperatingSystem": "Debian GNU/Linux 12 (bookworm)", "SecurityOptions": ["name=seccomp,profile=default"]}


@pytest.mark.parametrize(
    ("info", "name"),
    [
        ({"OperatingSystem": "Docker Desktop"}, "Docker Desktop"),
        ({"SecurityOptions": ["name=rootless", "name=cgroupns"]}, "rootless"),
        ({"SecurityOptions": ["name=userns"]}, "userns-remap"),
        ({"host": {"arch": "amd64"}}, "Podman"),
    ],
)
def test_unsupported_engine_is_named(info: dict[str, Any], name: str) -> None:
    assert name in (unsupported_engine(ENGINE | info) or "")


def test_ordinary_engine_is_supported() -> None:
    assert unsupported_engine(ENGINE) is None
    assert unsupported_engine(ENGINE | {"SecurityOptions": None}) is None
