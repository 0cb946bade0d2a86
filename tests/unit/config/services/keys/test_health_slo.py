"""Tests for `slo` in services.yml."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import desired_services
from fabfile.config.services.parser import parse_services
from nexus_agents.protocol.objective import Objective

WEB = "services: {{web: {{command: [web], port: 8080, domain: a.b{}}}}}\n"


def test_slo_is_parsed_but_not_published() -> None:
    """Setting an objective must not replace instances."""
    services = parse_services(WEB.format(", slo: {p99: 250ms, errors: 0.1%}"), Path("services.yml"))
    assert services.service("web").slo == Objective(250, 0.1)
    assert services.service("web").slo.description == "p99 latency within 250 ms, at most 0.1 % errors"  # type: ignore[union-attr]
    assert desired_services(services) == desired_services(parse_services(WEB.format(""), Path("services.yml")))


@pytest.mark.parametrize(
    ("slo", "expected"),
    [
        ("{errors: 0.1}", "slo.errors: 0.1 is not a percentage below 100 such as 0.1%"),
        ("{errors: 100%}", "slo.errors:"),
        ("{p99: 2h}", "slo.p99:"),
        ("{p95: 1s}", "p95"),
        ("{}", "slo: is empty"),
        ("5", "slo"),
    ],
)
def test_invalid_slo_is_refused(slo: str, expected: str) -> None:
    """`errors` needs a percent sign, because a bare number could be a fraction or a percentage."""
    with pytest.raises(InputError) as caught:
        parse_services(WEB.format(f", slo: {slo}"), Path("services.yml"))
    assert expected in caught.value.problems[0]
    with pytest.raises(InputError, match="requires domain"):
        parse_services("services: {a: {command: [a], slo: {errors: 1%}}}", Path("services.yml"))
