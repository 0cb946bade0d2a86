"""Test how builds and importers split a Dockerfile."""

from __future__ import annotations

import pytest

from fabfile.common.dockerfile import Stage, parse_dockerfile
from fabfile.common.errors import NexusError
from fabfile.session.artifacts.build_context import check_isolation


@pytest.mark.parametrize(
    "text",
    [
        "\ufeffFROM a\r\nEXPOSE \\ \r\n# comment\r\n\r\n 8080\r\n",
        "# syntax=x\n# escape=`\nFROM a\nEXPOSE `\n 8080",
        "FROM a\nEXPOSE 80\\\n80",
        "# a=b=c\n" * 100 + "FROM a\nEXPOSE 8080",
    ],
    ids=["windows", "escape", "split word", "no backtracking"],
)
def test_lines_are_joined_as_docker_joins_them(text: str) -> None:
    assert parse_dockerfile(text) == Stage("a", (8080,))


def test_a_false_here_document_hides_nothing_from_the_isolation_check() -> None:
    with pytest.raises(NexusError):
        check_isolation(b'FROM a\nRUN echo "<<CMD"\nRUN --network=host true\nCMD\n', "app")
