"""Values as people write them are accepted, or refused with their real cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.common.formatting import sanitize
from fabfile.config.model.service import Service
from fabfile.config.services.parser import MAX_SERVICES, parse_services
from fabfile.config.yaml.document import MAX_NODES, parse_yaml
from nexus_agents.worker.units.one_off import parse_exec_start
from nexus_agents.worker.units.service import render_env, render_unit

SOURCE = Path("services.yml")
TEXTS = ["10\u00a0€", "山田\u3000太郎", "می\u200cخواهم", "👩\u200d💻", "a\u202fb", "\u2067א\u2069", "\U0001fae9", "\uf8ff"]


def web(entry: str, **variables: str) -> Service:
    return parse_services(f"services:\n  web: {entry}\n", SOURCE, variables=variables).service("web")


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("kind", ["", "image: x, "])
def test_unicode_reaches_the_unit(text: str, kind: str) -> None:
    spec = web(f'{{{kind}command: [echo, "{text}"], env: {{A: "{text}"}}}}').spec()
    assert parse_exec_start(render_unit(spec))[-1] == text
    assert render_env(spec, "w1").startswith(f"A={text}\n" if kind else f'A="{text}"\n')


def test_accepted_direction_marks_are_escaped_for_the_terminal() -> None:
    assert sanitize(web('{image: x, env: {A: "\u2067א\u2069"}}').env["A"]) == "\\u2067א\\u2069"


@pytest.mark.parametrize("char", ["\x1b", "\x85", "\x9b", "\u2028", "\u202e", "\ufeff", "\ufdd0", "\U0001ffff", "\udce4"])
def test_control_characters_are_refused(char: str) -> None:
    with pytest.raises(InputError, match=f"U\\+{ord(char):04X}"):
        web('{image: x, env: {A: "${A}"}}', A=f"a{char}b")


def test_no_break_space_after_the_program_is_refused() -> None:
    with pytest.raises(InputError, match=r"U\+00A0"):
        web("/bin/python3\u00a0app.py")


@pytest.mark.parametrize(
    ("written", "if_set", "if_unset"),
    [
        ('${J:-{"a":1}}', "J", '{"a":1}'),
        ('${J-{"a":{"b":{}}}}!', "J!", '{"a":{"b":{}}}!'),
        ("${J:-{}} ${K:-{k}}", "J {k}", "{} {k}"),
        ("${J:-$${HOME}}", "J", "${HOME}"),
        ("${J:+{${J}}}", "{J}", ""),
        ("{${J:-a}}", "{J}", "{a}"),
        ("${J:-{}", "J", "{"),
    ],
)
def test_braces_in_a_default_are_paired(written: str, if_set: str, if_unset: str) -> None:
    entry = f"{{image: x, env: {{A: '{written}'}}}}"
    assert (web(entry, J="J").env["A"], web(entry).env["A"]) == (if_set, if_unset)


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("port: 08080", "08080 has a leading zero; write 8080"),
        ("port: 00443", "00443 has a leading zero; write 443"),
        ("port: '${P}'", 'the value of "${P}" has a leading zero'),
    ],
)
def test_leading_zero_is_named(setting: str, expected: str) -> None:
    with pytest.raises(InputError) as caught:
        web(f"{{image: x, {setting}}}", P="08080")
    assert expected in caught.value.message


def test_service_count_is_checked_before_the_services() -> None:
    with pytest.raises(InputError) as caught:
        parse_services("services:\n" + "".join(f"  s{n}: {{}}\n" for n in range(MAX_SERVICES + 1)), SOURCE)
    assert caught.value.problems == ("services.yml: the file is too large: it has 1,001 services, and the limit is 1,000",)


def test_large_file_without_aliases_is_refused_for_its_size() -> None:
    text = "".join(f"k{n}: v\n" for n in range(MAX_NODES - 1))
    assert not parse_yaml(text).errors
    (error,) = parse_yaml(f"{text}last: v\n").errors
    assert "more than 50,000 values" in error.message


@pytest.mark.parametrize("line", ["  port:\u00a080", "\u00a0\u00a0port: 80\n  a: b", "  port:\u300080"])
def test_pasted_space_that_breaks_the_syntax_is_named(line: str) -> None:
    (error,) = parse_yaml(f"web:\n  image: x\n{line}\n  user: a\n").errors
    assert (error.line, "no-break or wide space" in error.message) == (3, True)


def test_nesting_limit_of_defaults_is_named() -> None:
    assert web(f"{{image: '{'${A:-' * 9}x{'}' * 9}'}}").image == "x"
    with pytest.raises(InputError, match="more than 8 levels"):
        web(f"{{image: '{'${A:-' * 10}x{'}' * 10}'}}")
