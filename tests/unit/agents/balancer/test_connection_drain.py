"""Tests of draining keep-alive connections before a Caddy reload."""

from __future__ import annotations

from pathlib import Path

import pytest

from nexus_agents.balancer.caddy.admin import CaddyAdmin
from nexus_agents.balancer.connection_drain import DRAIN_MARKER, DRAIN_TIME, ConnectionDrain
from nexus_agents.balancer.publisher import Publisher
from nexus_agents.protocol.routes import RouteTable
from tests.support.caddy.config_reader import handlers, https_routes, make_config, route
from tests.support.caddy.fake import BalancerHarness


def make_drain(directory: Path, pauses: list[float]) -> ConnectionDrain:
    return ConnectionDrain(directory, pauses.append)


def test_marker_exists_only_before_and_during_the_reload(tmp_path: Path) -> None:
    """It is also removed after a failed reload."""
    pauses: list[float] = []
    drain = make_drain(tmp_path, pauses)
    with drain.draining():
        assert (pauses, (tmp_path / DRAIN_MARKER).exists()) == ([DRAIN_TIME], True)
    assert not (tmp_path / DRAIN_MARKER).exists()
    with pytest.raises(ValueError, match="refused"), drain.draining():
        raise ValueError("refused")
    assert not (tmp_path / DRAIN_MARKER).exists()


def test_stale_marker_is_removed_at_startup(tmp_path: Path) -> None:
    """A marker left by a killed agent would disable keep-alive until the next reload."""
    (tmp_path / DRAIN_MARKER).touch()
    make_drain(tmp_path, [])
    assert not (tmp_path / DRAIN_MARKER).exists()


def test_missing_directory_does_not_block_the_reload(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Dropping a few keep-alive connections is better than serving a stale configuration."""
    with make_drain(tmp_path / "gone", []).draining():
        reloaded = True
    assert reloaded
    assert "without draining" in capsys.readouterr().out


def test_each_server_checks_the_marker_first() -> None:
    """The route is not terminal, and it skips upgrade requests."""
    servers = make_config(route(), runtime="/run/nexus-balancer")["apps"]["http"]["servers"]
    for server in servers.values():
        _tunnel_guard, first, *_ = server["routes"]
        assert first["match"] == [
            {
                "file": {"root": "/run/nexus-balancer", "try_files": [f"/{DRAIN_MARKER}"]},
                "not": [{"header": {"Upgrade": ["*"]}}],
            }
        ]
        assert first["handle"] == [{"handler": "headers", "response": {"deferred": True, "set": {"Connection": ["close"]}}}]
        assert "terminal" not in first
    assert "file" not in str(https_routes(make_config(route()))[1]["match"])


def test_stream_close_delay_is_set_on_all_proxies_or_none() -> None:
    """An older Caddy rejects the unknown key."""
    proxies = handlers(https_routes(make_config(route(), stream_close_delay="300s")), "reverse_proxy")
    assert {p["stream_close_delay"] for p in proxies if "rewrite" not in p} == {"300s"}
    assert "stream_close_delay" not in str(make_config(route()))


def test_every_reload_drains_except_after_a_caddy_restart(harness: BalancerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Caddy that has just started has no connections, so it is configured immediately."""
    marker_present: list[bool] = []
    load = CaddyAdmin.load

    def recording_load(caddy: CaddyAdmin, config: bytes) -> None:
        marker_present.append((harness.directory / DRAIN_MARKER).exists())
        load(caddy, config)

    monkeypatch.setattr(CaddyAdmin, "load", recording_load)
    settings = {**harness.settings, "runtime": str(harness.directory)}
    harness.balancer._publisher = Publisher(CaddyAdmin(harness.socket, str(harness.directory / "caddy")), settings)
    harness.tick()
    harness.consul.routes = RouteTable(routes=(route(domain="new.test"),))
    harness.tick()
    assert marker_present == [True, True]
    harness.stop_caddy()
    harness.restart_caddy()
    harness.tick()
    assert marker_present == [True, True, False]
    assert "new.test" in str(harness.admin.running)
