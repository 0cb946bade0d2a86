"""The commands, options and examples in the docs of the previous release still pass the real parsers."""

from __future__ import annotations

import re
import shlex

import pytest

from fabfile.common.errors import InputError
from fabfile.common.version import PREVIOUS_VERSION
from tests.support.markdown import code_blocks
from tests.support.toolkit_releases import RELEASE_COMMITS, ROOT, checked_out
from tests.unit.docs.test_examples import check_yaml, commands, parses

pytestmark = pytest.mark.slow
OPTION = re.compile(r"^ {2,6}((?:-\w, )?--[\w-]+)", re.MULTILINE)


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    major, minor = PREVIOUS_VERSION
    with checked_out(RELEASE_COMMITS[f"{major}.{minor}.0"], tmp_path_factory.mktemp("previous") / "checkout") as directory:
        yield directory


@pytest.fixture(scope="module")
def blocks(previous):
    pages = (page for pattern in ("README.md", "docs/**/*.md", "examples/**/*.md") for page in previous.glob(pattern))
    return [(page.relative_to(previous), block) for page in pages for block in code_blocks(page)]


def test_command_lines_parse(blocks):
    lines = [words for _, block in blocks for words in commands(block)]
    assert lines
    assert [shlex.join(words) for words in lines if not parses(words)] == []


def test_commands_have_their_options(previous):
    helps = {file.name: OPTION.findall(file.read_text()) for file in (previous / "tests/golden/commands").glob("*.txt")}
    assert any(helps.values())
    current = {name: OPTION.findall((ROOT / "tests/golden/commands" / name).read_text()) for name in helps}
    assert [(name, option) for name, options in helps.items() for option in options if option not in current[name]] == []


def test_yaml_examples_are_valid(blocks, tmp_path):
    examples = [(f"{page}:{block.line}", block.text) for page, block in blocks if block.language in ("yaml", "yml")]
    assert examples
    errors = []
    for place, text in examples:
        try:
            check_yaml(text, tmp_path)
        except InputError as error:
            errors.append(f"{place}: {error}")
    assert errors == []
