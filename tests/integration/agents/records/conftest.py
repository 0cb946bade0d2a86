"""Fixtures and sample addresses for the records agent. The addresses appear only in records, and are never contacted."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.knot import Knot, running_knot

ONE, TWO, FOREIGN, V6 = "192.0.2.1", "192.0.2.2", "192.0.2.99", "2001:db8::1"
APP = "app.shop.test"


@pytest.fixture
def knot() -> Iterator[Knot]:
    with running_knot() as server:
        yield server
