"""Conversion of ERB expressions in Kamal's deploy.yml to variables."""

from __future__ import annotations

import pytest

from fabfile.onboarding.importers.formats.kamal import replace_erb


@pytest.mark.parametrize(
    ("ruby", "expected"),
    [
        ('<%= ENV["HOST"] %>', "${HOST}"),
        ("<%= ENV.fetch('HOST', \"a.example\") -%>", "${HOST:-a.example}"),
        ('<%= ENV["HOST"] || "a.example" %>', "${HOST:-a.example}"),
        ('<%= ENV.fetch("HOST", ENV.fetch("OTHER", "b")) %>', "${HOST:-${OTHER:-b}}"),
        ('<%= ENV.fetch("COUNT", 3) %>', "${COUNT:-3}"),
        ('<%= ENV.fetch("NOTE", "") %>', "${NOTE:-}"),
        ('<%= ENV["REVISION"] || `git rev-parse HEAD`.strip %>', "${REVISION:-${GIT_COMMIT}}"),
        ("<%= `git rev-parse --short HEAD`.strip %>", "${GIT_COMMIT}"),
        ("<%= `hostname`.strip %>", "${KEY}"),
    ],
)
def test_erb_expression_becomes_variable_with_default(ruby: str, expected: str) -> None:
    assert replace_erb(f"key: {ruby}")[0] == f"key: {expected}"


def test_distinct_expressions_get_distinct_variables() -> None:
    text, notes = replace_erb('REVISION: <%= `git id` %>\nBUILT: "<%= Time.now %>"\n- <%= host %>\n- <%= host %>')
    assert text.split() == ["REVISION:", "${REVISION}", "BUILT:", '"${BUILT}"', "-", "${HOST}", "-", "${HOST}"]
    assert notes[0].startswith("REVISION, BUILT, HOST: ")


def test_ruby_statements_are_reported_except_dotenv_loading() -> None:
    """Nexus Ops reads .env automatically, so nothing is lost."""
    assert replace_erb('<% require "dotenv"; Dotenv.load(".env") %>\na: 1') == ("\na: 1", [])
    assert replace_erb("<% if production %>\na: 1\n<% end %>")[1] == ["lines that contain only Ruby code were removed"]
