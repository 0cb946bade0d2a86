"""Tests for the image source keys in services.yml: `build`, `local` and `pull`."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.image import ImageBuild
from fabfile.config.model.service import Service, desired_services
from fabfile.config.services import parser


def parse(entry: str, name: str = "web", **environment: str) -> Service:
    return parser.parse_services(f"services: {{{name}: {{{entry}}}}}", Path("services.yml"), variables=environment).entries[
        0
    ]


def parse_errors(entry: str) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(entry)
    return [error.removeprefix("services.yml:1: services.web.") for error in caught.value.problems]


def test_build_without_image_names_image_after_service() -> None:
    """Keys that require an image are allowed, and `command` becomes the container's arguments."""
    service = parse("build: ., port: 8080, target_port: 80, command: [serve], read_only: true", "my_app")
    assert (service.image, service.image_build, service.command) == ("my-app", ImageBuild("."), ("serve",))
    assert parse("build: shop, image: 'shop:7'").image == "shop:7"


def test_build_settings_are_parsed_literally() -> None:
    entry = "context: ../shop, dockerfile: prod.Dockerfile, target: run, args: {RELEASE: 1.10, NAME: '${WHO}'}"
    expected = ImageBuild("../shop", "prod.Dockerfile", {"RELEASE": "1.10", "NAME": "a b"}, "run")
    assert parse(f"build: {{{entry}}}", WHO="a b").image_build == expected
    from_list = parse("build: {args: [A=b, WHO]}", WHO="$(id)").image_build
    assert from_list == ImageBuild(args={"A": "b", "WHO": "$(id)"})


def test_image_source_is_not_published() -> None:
    """Agents only need the image, and services without these keys must keep their spec."""
    local = parser.parse_services("services: {web: {image: 'x:1', local: true}}", Path("services.yml"))
    plain = parser.parse_services("services: {web: {image: 'x:1'}}", Path("services.yml"))
    assert desired_services(local) == desired_services(plain)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("build: '-o /etc'", 'build: "-o /etc" is not a valid path'),
        ("build: 'a;b'", 'build: "a;b" is not a plain path'),
        ("build: {context: ., tag: x}", "build.tag: unknown key; "),
        ("build: {target: --output}", "build.target: --output is not a Dockerfile stage name"),
        ("build: {args: {'A B': c}}", "build.args.A B: the name is not a valid variable name"),
        ("command: x, local: true", "local: requires image"),
        ("command: x, pull: always", "pull: requires image"),
        ("image: x, pull: never", "pull: never is not supported; use local: true"),
        ("image: x, pull: daily", "pull: daily is invalid; use missing or always"),
        ("image: x, local: true, pull: always", "pull: cannot be used with local: the image comes from your local Docker"),
        ("build: ., pull: always", "pull: cannot be used with build: the image comes from your local Docker"),
        (f"local: true, image: 'x@sha256:{'0' * 64}'", "image: cannot have a digest when local"),
    ],
)
def test_invalid_image_source_is_refused(entry: str, expected: str) -> None:
    """These values become Docker arguments, so none may look like an option."""
    errors = parse_errors(entry)
    assert [error for error in errors if error.replace('"A B"', "A B").startswith(expected)], errors
