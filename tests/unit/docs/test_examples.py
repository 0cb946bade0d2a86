"""The YAML examples and the commands in the Markdown files pass the real parsers."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest
import yaml
from invoke.exceptions import Exit

from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.common.errors import InputError
from fabfile.config.inventory.parser import parse_inventory
from fabfile.config.services.parser import parse_services
from fabfile.config.yaml.file_reader import null_reader
from fabfile.onboarding.importers.files import import_files
from tests.support.markdown import CURRENT_PAGES, DOCS_DIR, CodeBlock, code_blocks, code_spans, page_id

STANDARD_INVENTORY = {"cluster": "prod", "hosts": "{a: {ssh: 10.0.0.1, roles: [manager, worker, loadbalancer]}}"}
# The program at the start of a line, after a shell operator or in a workflow's `run:`, with any variable assignments.
INVOCATION = re.compile(r"(?:^\s*|[|;&] +|\$\(|run: )(?:\w+=\S* +)*(?:nexus|\./inv) +")

all_commands = cache(namespace)


def read_sample(name: str) -> bytes:
    """Return plausible content for any file that an example refers to."""
    if ".git" in name:
        return null_reader(name)
    if name.endswith((".pem", ".crt")):
        return (DOCS_DIR / "examples/api.pem").read_bytes()
    return b"SAMPLE=1\n"


def check_yaml(text: str, directory: Path) -> None:
    """Parse a YAML example as the file named in its first line. The files of other programs must be valid YAML.

    An inventory may omit `cluster` and `hosts`. Variables without a default are set to 1.
    """
    top_level = yaml.safe_load(text) or {}
    named = re.match(r"# \S*?([\w.-]+\.ya?ml)\b", text)
    name = named[1] if named else next((f"{key}.yml" for key in ("services", "hosts") if key in top_level), None)
    if name is None:
        raise InputError(["the first line must name the file, such as `# services.yml`"], "")
    path = directory / name
    if name.startswith("services."):
        parse_services(text, path, read_sample, dict.fromkeys(re.findall(r"\$\{(\w+)(?:\}|:?\?)", text), "1"))
    elif name.startswith("hosts."):
        missing = "".join(f"{key}: {value}\n" for key, value in STANDARD_INVENTORY.items() if key not in top_level)
        parse_inventory(text + missing, path, state_root=directory, home=directory)
    elif "compose" in name:
        path.write_text(text, encoding="utf-8")
        import_files(str(path))


def commands(block: CodeBlock) -> Iterator[list[str]]:
    """Yield the arguments of each invocation. In a block with `$` prompts, the other lines are output."""
    lines = block.text.replace("\\\n", " ").splitlines()
    prompted = [line[2:] for line in lines if line.startswith("$ ")]
    for line in prompted or (lines if block.language in ("", "sh", "bash", "shell", "yaml") else ()):
        for match in INVOCATION.finditer(line):
            words = shlex.shlex(re.sub(r" \d>", " >", line[match.end() :]), posix=True, punctuation_chars=True)
            words.whitespace_split = True
            yield list(takewhile(lambda word: not re.fullmatch(r"[|;&<>()]+", word), words))


def parses(arguments: list[str]) -> bool:
    """Parse a command line without running it. The parser prints its error to stderr."""
    program = NexusProgram(all_commands())
    program.create_config()
    try:
        program.parse_core(["nexus", *arguments])
        program.parse_collection()
        program.parse_tasks()
    except Exit as stop:
        return stop.code == 0
    return True


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_yaml_examples_are_valid(page: Path, tmp_path: Path) -> None:
    errors = []
    for block in code_blocks(page):
        try:
            if block.language in ("yaml", "yml"):
                check_yaml(block.text, tmp_path)
        except (InputError, yaml.YAMLError) as error:
            errors.append(f"{page_id(page)}:{block.line}: {error}")
    assert not errors, "\n".join(errors)


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_commands_parse(page: Path) -> None:
    assert [shlex.join(words) for block in code_blocks(page) for words in commands(block) if not parses(words)] == []


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_commands_in_prose_exist(page: Path) -> None:
    """Prose often omits a command's arguments, so only the name is checked."""
    names = {match[1] for span in code_spans(page) if (match := re.match(r"(?:nexus|\./inv) ([a-z][a-z.-]+)( |$)", span))}
    assert [name for name in names if name != "help" and name not in all_commands()] == []


@pytest.mark.parametrize(
    "text", ["# services.yml\nservices: {a: {imag: a}}\n", "# hosts.yml\nfirewal: false\n", "port: 1\n"]
)
def test_invalid_yaml_is_detected(text: str, tmp_path: Path) -> None:
    with pytest.raises(InputError):
        check_yaml(text, tmp_path)


def test_invalid_commands_are_detected() -> None:
    script = "nexus status --json | jq .  # it's valid\necho | A=b nexus stauts\n./inv plan \\\n --no\nnexus service.scale"
    assert [parses(words) for words in commands(CodeBlock("sh", script, 1))] == [True, False, False, False]
