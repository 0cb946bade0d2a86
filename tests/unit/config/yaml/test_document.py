"""Tests for parsing YAML into values that retain their line numbers and original spelling."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import InputError, format_key_path
from fabfile.common.formatting import quote_value
from fabfile.config.yaml.document import MAX_YAML_BYTES, AmbiguousScalar, decode_yaml, parse_yaml


def parse_errors(text: str) -> list[str]:
    return [error.render("f.yml") for error in parse_yaml(text).errors]


def test_duplicate_key_error_names_both_lines() -> None:
    assert parse_errors("a:\n  b: 1\n  c: 2\n  b: 3\n") == ["f.yml:4: a.b: duplicate key, on lines 2 and 4"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1.20", 1.2),
        ("no", False),
        ("~", None),
        ("22", 22),
        ("0o17", "0o17"),
        ("1e3", "1e3"),
        ("017", AmbiguousScalar("017", "the number 15")),
        ("0x1f", AmbiguousScalar("0x1f", "the number 31")),
        ("1_000", AmbiguousScalar("1_000", "the number 1000")),
        ("12:30", AmbiguousScalar("12:30", "the number 750")),
        (".inf", AmbiguousScalar(".inf", "the number inf")),
        ("2024-01-02", AmbiguousScalar("2024-01-02", "a date")),
        ("2024-99-99", AmbiguousScalar("2024-99-99", "an invalid timestamp")),
        ("0b_", AmbiguousScalar("0b_", "an invalid int")),
    ],
)
def test_plain_scalars_retain_their_spelling(text: str, expected: object) -> None:
    """Unusual numbers and dates become AmbiguousScalar."""
    tree = parse_yaml(f"k: {text}")
    assert tree.value == {"k": expected}
    assert tree.spellings.get(("k",), text) == text
    assert (("k",) in tree.spellings) == (not isinstance(expected, str))


def test_quoted_scalars_are_strings() -> None:
    assert parse_yaml("""{a: "1.20", b: 'no', c: "12:30"}""").value == {"a": "1.20", "b": "no", "c": "12:30"}


@pytest.mark.parametrize(("key", "description"), [("no", "false"), ("1", "the number 1"), ("~", "null")])
def test_non_string_key_is_refused(key: str, description: str) -> None:
    (error,) = parse_errors(f"{key}: x")
    assert error.endswith(f'YAML reads this name as {description}; write it in quotes: "{key}"')


@pytest.mark.parametrize("tag", ["!!python/object/apply:os.system", "!own", "!!binary", "!!set"])
@pytest.mark.parametrize("value", ["x", "[x]", "{x: y}"])
def test_tags_that_construct_objects_are_refused(tag: str, value: str) -> None:
    (error,) = parse_errors(f"k: {tag} {value}")
    assert "the tag" in error
    assert parse_yaml(f"k: {tag} {value}").value == {"k": None}


def test_alias_bomb_hits_expansion_limit() -> None:
    bomb = "a0: &a0 [x, x]\n" + "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 12))
    assert "expansion limit" in parse_errors(bomb)[0]
    assert "expansion limit" in parse_errors("a: &a [*a]")[0]
    assert parse_yaml("a: &a [1]\nb: *a").value == {"a": [1], "b": [1]}


def test_exponential_deep_or_circular_merge_is_refused() -> None:
    wide = "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 9)}]}}\n" for n in range(1, 12))
    deep = "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{<<: *a{n - 1}}}\n" for n in range(1, 5000))
    for text, expected in [
        (wide, "expansion limit"),
        (deep, "circular or too deep"),
        ("a: &a {<<: *a}", "circular or too deep"),
    ]:
        (error,) = parse_yaml(text, merges=True).errors
        assert expected in error.message


def test_merged_keys_keep_their_original_lines() -> None:
    """Explicit keys override merged ones, and only mappings can be merged."""
    tree = parse_yaml("a: &a\n  b: 1\n  c: 007\nd:\n  <<: *a\n  b: 2\ne:\n  <<: 5\n", merges=True)
    ambiguous = AmbiguousScalar("007", "the number 7")
    assert tree.value == {"a": {"b": 1, "c": ambiguous}, "d": {"b": 2, "c": ambiguous}, "e": {}}
    assert (tree.line(("d", "b")), tree.line(("d", "c")), tree.spellings["d", "c"]) == (6, 3, "007")
    assert [error.render("f.yml") for error in tree.errors] == [
        "f.yml:8: e: << requires a mapping or a list of mappings: <<: *name"
    ]


@pytest.mark.parametrize(("indicator", "text"), [(">", "a b"), ("|", "a\nb"), (">-", "a b"), ("|+", "a\nb\n")])
def test_block_scalar_loses_one_trailing_newline(indicator: str, text: str) -> None:
    """Users often write `>` when they mean `>-`."""
    assert parse_yaml(f"k: {indicator}\n  a\n  b\n\n").value == {"k": text}


@pytest.mark.parametrize("text", ["[" * 200_000, "{a: " * 200_000, "- " * 100_000 + "x"])
def test_deep_nesting_is_refused_before_stack_overflow(text: str) -> None:
    assert "levels deep" in parse_errors(text)[0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a:\n\t- b\n", "f.yml:2: this line is indented with a tab; YAML requires spaces"),
        ("a: \x00", "f.yml:1: contains a control character, which YAML does not allow"),
        ("b: 1\na: \x1b[31m", "f.yml:2: contains a control character, which YAML does not allow"),
        ("a: \ud800", "f.yml: contains invalid Unicode characters (lone surrogates)"),
        ("? [a]\n: b", "f.yml:1: a key cannot be a list or a mapping; write each key explicitly"),
        (
            "a: {b: ${C}}",
            "f.yml:1: is not valid YAML: while parsing a flow mapping did not find expected ',' or '}'; inside"
            ' braces or brackets, put "${NAME}" in quotes',
        ),
        ("a: {{ b }}", "f.yml:1: a: a key cannot be a list or a mapping; {{ … }} templates are not expanded"),
        ("a: &a {b: 1}\nc:\n  <<: *a", "f.yml:3: c: << is not supported; write each key explicitly"),
    ],
)
def test_malformed_yaml_has_specific_error(text: str, expected: str) -> None:
    assert parse_errors(text) == [expected]


def test_line_of_missing_path_is_that_of_nearest_ancestor() -> None:
    tree = parse_yaml("\ufeffa:\n  b:\n    - x\n    - y\n")
    assert [tree.line(p) for p in ((), ("a", "b"), ("a", "b", 1), ("a", "b", 7), ("a", "z"))] == [
        1,
        2,
        4,
        2,
        1,
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a: b\nc: 'd\ne: f\n", "f.yml:2: the quote opened on this line is never closed"),
        (
            "a: 'b\nc: {d: 'e'}\n",
            "f.yml:2: is not valid YAML: while parsing a block mapping did not find expected key;"
            " the quote opened on line 1 is only closed here",
        ),
        ("a: {b: c\nd: e\n", "; the unclosed bracket is on line 1"),
        ("a: 'b\n  c'\nd: e: f\n", "mapping values are not allowed in this context"),
    ],
)
def test_unclosed_quote_or_bracket_error_names_opening_line(text: str, expected: str) -> None:
    """The parser notices it later than the line that needs fixing. A quote that spans lines may be intentional."""
    (error,) = parse_errors(text)
    assert error.endswith(expected)


def test_non_utf8_or_oversized_file_is_refused() -> None:
    with pytest.raises(InputError, match=r"f.yml:2: is not UTF-8"):
        decode_yaml("a: 1\nb: Bär".encode("latin-1"), "f.yml")
    with pytest.raises(InputError, match="larger than 1 MiB"):
        decode_yaml(b"x" * (MAX_YAML_BYTES + 1), "f.yml")


def test_quoted_values_are_safe_for_terminal() -> None:
    """Control and bidirectional characters are escaped, long values are truncated, and plain ones are unquoted."""
    assert quote_value("\x1b[2J\n") == r'"\u001b[2J\n"'
    assert quote_value("a\u202eb") == r'"a\u202eb"'
    assert quote_value("10.0.0.1") == "10.0.0.1"
    assert len(quote_value("x" * 9999)) < 70
    assert format_key_path(("hosts", "w 1", "roles", 0)) == 'hosts."w 1".roles[0]'


@given(st.one_of(st.text(), st.text(alphabet="ab:-[]{},&*!<>|'\"#%?~ \n\t019.")))
def test_arbitrary_text_never_raises_and_errors_are_printable(text: str) -> None:
    for error in parse_yaml(text).errors:
        assert error.render("f.yml").isprintable()
