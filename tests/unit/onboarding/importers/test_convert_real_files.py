"""Regression tests for constructs in real deployment files that were once imported incorrectly or dropped."""

from __future__ import annotations

from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.onboarding.importers.convert import ImportResult, convert_files
from fabfile.onboarding.importers.model import ProjectFiles

from .test_convert import fake_reader, import_compose, messages, parse_result


def import_kamal(text: str) -> ImportResult:
    return convert_files(
        {"deploy.yml": f"service: a\nimage: a/a\nservers: [<%= ENV['H'] %>, <%= b %>]\n{text}"}, ProjectFiles(), {}
    )


def test_mount_sources_with_variables_stay_distinct() -> None:
    result = import_compose({"volumes": ["${A}:/a", "${B}/media:/b:ro", "./${C}:/c", "./${D}:/d"]})
    sources = {v.target: v.source for v in parse_result(result, A="/srv/a", B="/srv/b").service("web").volumes}
    assert sources == {"/a": "/srv/a", "/b": "/srv/b/media", "/c": "web-c", "/d": "web-d"}


def test_extends_is_resolved_and_cycle_is_reported() -> None:
    text = "services: {a: {extends: {file: b.yml, service: b}}, c: {extends: a, user: u}, d: {image: x, extends: d}}"
    result = convert_files({"c.yml": text}, ProjectFiles(fake_reader({"b.yml": b"services: {b: {image: of-b}}"})), {})
    assert [(s.image, s.user) for s in parse_result(result)] == [("of-b", None), ("of-b", "u"), ("x", None)]
    assert "d extends: " in messages(result)


def test_each_uncloud_domain_routes_to_its_own_port() -> None:
    [web] = parse_result(import_compose({"x-ports": ["a.org:8000/https", "ws.a.org:9000/https"]}))
    assert [(route.domain, route.port or web.port) for route in web.all_routes] == [("a.org", 8000), ("ws.a.org", 9000)]


def test_unpublished_kamal_proxy_stays_private() -> None:
    [service] = parse_result(import_kamal("proxy: {host: homelab, run: {publish: false}}"))
    assert (service.domain, service.route.allow_from) == ("*", ("127.0.0.1/32",))


def test_formerly_public_kamal_accessory_port_is_reported() -> None:
    assert "was public" in messages(import_kamal("accessories: {r: {image: redis, host: h, port: 6379}}"))


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ({"devices": ["/dev/dri/:/dev/dri/"]}, "/dev/dri:/dev/dri"),
        ({"x-ports": ["${D:-a.org}:8000/https"]}, "domain: "),
        ({"environment": {"API_TOKENS": "abc", "OUTPUT_TOKENS": "9"}}, "secrets: [API_TOKENS]"),
    ],
)
def test_supported_construct_is_imported(definition: dict[str, Any], expected: str) -> None:
    assert any(expected in line for line in import_compose(definition).text.splitlines() if "#" not in line)


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ({"networks": {"lan": {"ipv4_address": "192.0.2.9"}}}, "static addresses"),
        ({"environment": {"API_KEY": "${API_KEY:-}"}}, "API_KEY was optional"),
        ({"x-caddy": "a.org {\nreverse_proxy web:8000\n}"}, "Caddyfiles are not imported"),
    ],
)
def test_unsupported_construct_is_reported(definition: dict[str, Any], expected: str) -> None:
    assert expected in messages(import_compose(definition))


def test_procfile_unix_socket_becomes_port() -> None:
    [web] = parse_result(convert_files({"Procfile": "web: unicorn --listen tmp/a.sock"}, ProjectFiles(), {}))
    assert (web.command, web.port) == (("unicorn", "--listen", "0.0.0.0:8000"), 8000)


@pytest.mark.parametrize(
    ("start", "command", "port"),
    [
        ("/usr/bin/gunicorn --bind unix:/run/web/web.sock a:app", "/usr/bin/gunicorn --bind 0.0.0.0:8000 a:app", 8000),
        ("/usr/bin/gunicorn -b 127.0.0.1:9001 a:app", "/usr/bin/gunicorn -b 0.0.0.0:9001 a:app", 9001),
        ("/usr/bin/puma -b unix:///run/web/p.sock", "/usr/bin/puma -b tcp://0.0.0.0:8000", 8000),
        ("/usr/bin/serve --host=localhost --port 3000", "/usr/bin/serve --host=0.0.0.0 --port 3000", 3000),
        ("/usr/bin/serve --db 127.0.0.1:5432", "/usr/bin/serve --db 127.0.0.1:5432", None),
    ],
)
def test_local_listen_address_is_rewritten_for_load_balancers(start: str, command: str, port: int | None) -> None:
    """Addresses that the program connects to are unchanged."""
    result = convert_files({"Procfile": f"api: {start}"}, ProjectFiles(), {})
    assert parse_result(result).service("api").command == tuple(command.split())
    assert ("the load balancers connect from other hosts" in messages(result)) == (port is not None)


def test_systemd_unit_is_rejected() -> None:
    with pytest.raises(InputError, match="systemd units are not supported"):
        convert_files({"a.service": "[Service]\nExecStart=/bin/app\n"}, ProjectFiles(), {})
