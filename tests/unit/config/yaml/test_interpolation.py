"""Tests for Compose-style `${NAME}` interpolation, which never runs a shell or expands a value twice."""

from __future__ import annotations

import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.config.yaml.interpolation import MAX_INTERPOLATED_CHARS, InterpolationError, Interpolator

ENVIRONMENT = {"HOME": "/h", "EMPTY": "", "SPECIAL": "a b;'c\"$x ${HOME} $$"}
WORD = st.text(max_size=12)


def interpolator(**extra: str) -> Interpolator:
    return Interpolator({**ENVIRONMENT, **extra}.get)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("${HOME}/x", "/h/x"),
        ("${EMPTY}", ""),
        ("${EMPTY:-d}", "d"),
        ("${EMPTY-d}", ""),
        ("${NO:-d}", "d"),
        ("${NO-d}", "d"),
        ("${NO:-${HOME}/${EMPTY:-z}}", "/h/z"),
        ("${HOME:-d}", "/h"),
        ("${HOME:?why}", "/h"),
        ("${EMPTY?why}", ""),
        ("${HOME:+y}${NO:+n}${EMPTY+y}${EMPTY:+n}", "yy"),
        ("${NO:-}", ""),
        ("${SPECIAL}", ENVIRONMENT["SPECIAL"]),
        ("$HOME ${HOME}", "$HOME /h"),
        ("$$HOME $${HOME} $$", "$HOME ${HOME} $"),
        ("$ $( $1 a$", "$ $( $1 a$"),
        ("\\${HOME}", "\\/h"),
    ],
)
def test_every_form_is_interpolated_like_compose(text: str, expected: str) -> None:
    """Only the form with braces is expanded, defaults may nest, and `$$` is a literal dollar sign."""
    assert interpolator().interpolate(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("${NO}", "NO is not set; set it in your environment or in .env next to this file, or write ${NO:-DEFAULT}"),
        ("${NO:?no such shop}", "NO is not set: no such shop"),
        ("${EMPTY:?fill it}", "EMPTY is empty: fill it"),
        ("${NO:?a\nb}", 'NO is not set: "a\\nb"'),
        ("${HOME%/}", '"${HOME%/}" is not of the form ${NAME}; write $${ for a literal ${'),
        ("${1}", "is not of the form ${NAME}"),
        ("${}", "is not of the form ${NAME}"),
        ("a ${HOME", "contains ${ without a closing }"),
        ("${NO:-" * 500 + "}" * 500, "nested more than 8 levels"),
    ],
)
def test_unset_variable_or_invalid_syntax_is_refused(text: str, expected: str) -> None:
    with pytest.raises(InterpolationError) as caught:
        interpolator().interpolate(text)
    assert expected in str(caught.value)
    assert str(caught.value).isprintable()


def test_expansion_is_limited_in_size() -> None:
    """Many references to a long value must fail before they exhaust memory."""
    with pytest.raises(InterpolationError, match="larger than 4 MiB"):
        interpolator(LONG="x" * (MAX_INTERPOLATED_CHARS // 100)).interpolate("${LONG}" * 1000)


@given(WORD, st.sampled_from(["{}", "a{}b", '"{}"', "'{}'", '"a \'{}"b', "'a \"{}'", "x\\ {}"]))
def test_variable_value_never_splits_shell_word(value: str, template: str) -> None:
    (_, word) = shlex.split("run " + template.format("X"))
    argv = shlex.split(interpolator(V=value).interpolate_command("run " + template.format("${V}")))
    assert argv == (["run", word.replace("X", value)] if value or template != "{}" else ["run"])


def test_escaped_dollar_in_command_is_literal() -> None:
    assert shlex.split(interpolator().interpolate_command("run $$HOME $${HOME} \\${HOME} '$$'")) == [
        "run",
        "$HOME",
        "${HOME}",
        "${HOME}",
        "$",
    ]


@given(st.text("${}:-?+AB$\\'\" ", max_size=40))
def test_arbitrary_text_raises_only_interpolation_error(text: str) -> None:
    for interpolate in (interpolator(A="a").interpolate, interpolator(A="a").interpolate_command):
        try:
            assert interpolate(text) == interpolate(text)
        except InterpolationError as error:
            assert str(error).isprintable()  # noqa: PT017
