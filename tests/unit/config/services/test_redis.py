"""The warning about a Redis that replies before it has written to its standby volume."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.config.services.warnings import find_service_warnings
from tests.unit.deploy.desired.test_backups import CLUSTER

FILES = {
    "safe.conf": b'appendonly "yes"\nappendfsync always\n',
    "usual.conf": b"appendonly yes\n# appendfsync always\nappendfsync everysec\n",
    "start.sh": b"exec redis-server --appendonly yes --appendfsync always\n",
}
SAFE, USUAL = "files: ['safe.conf:/etc/redis.conf']", "files: ['usual.conf:/etc/redis.conf']"
BOTH = "--appendonly yes --appendfsync always"


def warn(settings: str, standby: str = "true") -> str:
    text = f"services: {{queue: {{{settings}, volumes: [{{source: data, target: /data, standby: {standby}}}]}}}}"
    services = parse_services(text, Path("services.yml"), read=FILES.__getitem__)
    return "".join(line for line in find_service_warnings(services, CLUSTER) if "a failover can lose" in line)


@pytest.mark.parametrize(
    ("settings", "change", "ignores_dump"),
    [
        ("image: 'redis:7'", 'set args: [--appendonly, "yes", --appendfsync, always]', True),
        (f"image: 'redis:7', {SAFE}", "set args:", True),  # nothing reads the file
        ("image: valkey/valkey, args: [--appendonly, 'yes']", "with --appendfsync always in `args`", False),
        ("image: redis, args: [--appendfsync, always]", "with --appendonly yes in `args`", True),
        (f"image: redis, args: [/etc/redis.conf], {USUAL}", "set `appendfsync always` in usual.conf", False),
        (f"image: redis, args: [/etc/redis.conf, --appendfsync, 'no'], {SAFE}", "--appendfsync always in `args`", False),
        ("image: bitnami/valkey", "add --appendfsync always to VALKEY_EXTRA_FLAGS", False),
        ("image: bitnami/redis, env: {REDIS_AOF_ENABLED: 'no'}", f"add {BOTH} to REDIS_EXTRA_FLAGS", True),
        ("image: redis/redis-stack-server", f"add {BOTH} to REDIS_ARGS", True),
        ("image: eqalpha/keydb", f"with {BOTH} in `args`", True),
        ("command: [redis-server, --dir, /data]", f"with {BOTH} in `command`", True),
    ],
)
def test_warning_names_the_change(settings: str, change: str, ignores_dump: bool) -> None:
    warning = warn(settings)
    assert (change in warning, "CONFIG SET appendonly yes" in warning) == (True, ignores_dump), warning


@pytest.mark.parametrize(
    "settings",
    [
        "image: redis, args: [--appendonly, 'yes', --appendfsync, always]",
        f"image: redis, args: [sh, -c, 'exec redis-server {BOTH}']",
        f"image: redis, args: [redis-server, /etc/redis.conf], {SAFE}",
        f"image: redis, args: [/etc/redis.conf, --appendfsync, always], {USUAL}",
        "image: redis, args: [/start.sh], files: ['start.sh:/start.sh:exec']",
        "image: bitnami/redis, env: {REDIS_EXTRA_FLAGS: --appendfsync always}",
        f"image: redis/redis-stack, env: {{REDIS_ARGS: {BOTH}}}",
        "image: redis, args: [redis-sentinel, /data/sentinel.conf]",
        "image: redis/redisinsight",
    ],
)
def test_durable_redis_and_other_programs_get_no_warning(settings: str) -> None:
    assert warn(settings) == ""


@pytest.mark.parametrize("standby", ["async", "false"])
def test_only_protected_writes_need_the_settings(standby: str) -> None:
    assert warn("image: redis", standby) == ""
