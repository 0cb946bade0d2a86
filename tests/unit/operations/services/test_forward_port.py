"""The default local port of `service.forward`."""

from __future__ import annotations

from fabfile.operations.services.forward import default_local_port


def test_default_is_no_port_that_tools_assume() -> None:
    assert [default_local_port(port) for port in (80, 6379, 27017, 65535)] == [61080, 61379, 61017, 61535]
