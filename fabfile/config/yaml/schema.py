"""Declare configuration keys and validate a document against them.

Each key is declared once, as a `Key` in `config.inventory` or `config.services.keys`. Validation, the reference tables and
the JSON Schemas for editors (`config.reference`) are all derived from these declarations.

A validator is a function that voluptuous calls with a value. It returns the normalized value or raises one of:

    Invalid              The message is printed after the value: `70000 is not a port (1-65535)`.
    ExpectedStringError  The value is not a string. The report explains how YAML read it and how to write it.
    ExpectedNumberError  The same for numbers.
    MessageOnlyError     The message is printed without the value.

All errors in a document are reported at once, each with its line, path and value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from difflib import SequenceMatcher
from typing import Any

from voluptuous import DictInvalid, Invalid, MultipleInvalid, Optional, Required, RequiredFieldInvalid, Schema

from ...common.errors import InvalidFile, KeyPath, ValidationError
from ...common.formatting import quote_value
from .document import PLAIN_NUMBER, AmbiguousScalar, YamlDocument, describe_scalar, parse_yaml

ANY_NAME = "NAME"  # placeholder for a user-defined name: hosts.NAME, services.NAME

JsonSchema = Mapping[str, Any]
ValidatorFunction = Callable[[object], Any]
# (unknown key, known keys) -> the error message, or an empty string if there is no suggestion
KeySuggester = Callable[[str, Sequence[str]], str]


@dataclass(frozen=True, slots=True)
class Validator:
    """A validator function together with a description of the values that it accepts.

    Attributes:
        function: Returns the normalized value or raises Invalid.
        schema: A JSON Schema (draft 7) that matches at least every accepted value.
        range: The accepted values in Markdown, for the documentation. May be empty.
    """

    function: Callable[[object], Any]
    schema: JsonSchema
    range: str = ""

    def __call__(self, value: object) -> Any:
        return self.function(value)


def validator(schema: JsonSchema, range: str = "") -> Callable[[Callable[[object], Any]], Validator]:
    """Return a decorator that turns a function into a `Validator` with this schema and range."""

    def wrap(function: Callable[[object], Any]) -> Validator:
        return Validator(function, schema, range)

    return wrap


class ExpectedStringError(Invalid):
    """The value must be a string."""


class ExpectedNumberError(Invalid):
    """The value must be a number in plain decimal digits."""


class MessageOnlyError(Invalid):
    """An error that is reported without the value."""


class UnknownKey(MessageOnlyError):
    """A key is unknown, and there is no suggestion for it."""


def _suggest_closest_key(key: str, known: Sequence[str]) -> str:
    return f"unknown key; {did_you_mean(key, known) or 'valid keys: ' + ', '.join(known)}"


def strict_mapping(fields: Mapping[Any, Any], suggest: KeySuggester = _suggest_closest_key) -> dict[Any, Any]:
    """Return a voluptuous mapping that rejects unknown keys with the message from `suggest`."""
    names = [str(key.schema) for key in fields]

    def reject_unknown(key: object) -> object:
        message = suggest(str(key), names)
        raise MessageOnlyError(message) if message else UnknownKey("unknown key")

    return {**fields, reject_unknown: object}


def entry_name_validator(validate: ValidatorFunction) -> ValidatorFunction:
    """Adapt a validator to the keys of a mapping. Its errors omit the entry's value, which is not the problem."""

    def validate_name(value: object) -> Any:
        try:
            return validate(value)
        except Invalid as e:
            raise MessageOnlyError(f"the name {e.msg}") from None

    return validate_name


def did_you_mean(word: str, known: Iterable[str], prefix: str = "") -> str:
    """Return `did you mean port?`, or an empty string if no name is similar. `prefix` is printed before each name."""
    ratios = {name: SequenceMatcher(None, name, word[:100]).ratio() for name in known}
    best = max(ratios.values(), default=0.0)
    closest = [prefix + name for name, ratio in ratios.items() if ratio == best][:3]
    return f"did you mean {' or '.join(closest)}?" if best >= 0.5 else ""


def with_suggestion(problem: str, word: str, known: Iterable[str]) -> str:
    """Return `problem`, followed by `; did you mean port?` if a known name is similar to `word`."""
    return "; ".join(filter(None, (problem, did_you_mean(word, known))))


def validate_document(schema: Schema, document: YamlDocument) -> tuple[Any, list[ValidationError]]:
    """Return the normalized value (None if there are errors) and all errors."""
    try:
        normalized, errors = schema(document.value), list(document.errors)
    except MultipleInvalid as e:
        # Sort missing keys last and by name, because voluptuous reports them in set order.
        invalid = sorted(e.errors, key=lambda e: str(e.path[-1]) if isinstance(e, RequiredFieldInvalid) else "")
        normalized, errors = None, [*document.errors, *(_to_validation_error(error, document) for error in invalid)]
    return (None if errors else normalized), errors


def raise_if_errors(errors: Iterable[ValidationError], source: str, hint: str) -> None:
    """Raise InvalidFile with the errors in line order and without duplicates, if there are any."""
    if ordered := sorted(errors, key=lambda error: error.line or 0):
        raise InvalidFile(source, ordered, hint)


def describe_type(value: object) -> str:
    """Describe the type of a value for a message: `a list`, `a mapping`, `a string`."""
    names = {dict: "a mapping", list: "a list", str: "a string", bool: "a boolean", type(None): "null"}
    return names.get(type(value), "a number")


def _to_validation_error(error: Invalid, document: YamlDocument) -> ValidationError:
    path: KeyPath = tuple(p if isinstance(p, int) else str(p) for p in error.path)  # markers print as their key
    if isinstance(error, (MessageOnlyError, RequiredFieldInvalid)):
        return ValidationError(path, error.msg, document.line(path), is_unknown_key=isinstance(error, UnknownKey))
    value = document.value
    for part in path:
        value = value[part]
    return document.error_at(path, _error_message(error, value, document.spellings.get(path)))


_LEADING_ZERO = re.compile(r"0{1,9}?(0|[1-9][0-9]{0,19})")
_EXPECTED_TYPES: Mapping[type[Invalid], str] = {
    DictInvalid: "a mapping",
    ExpectedNumberError: "a number",
    ExpectedStringError: "a string",
}


def _empty_value_message(error: Invalid, text: str | None) -> str:
    """Return the message for a key whose value is missing or null."""
    if isinstance(error, ExpectedStringError):
        return "is empty; must be a string" + (f" (for the literal word, use quotes: {json.dumps(text)})" if text else "")
    if isinstance(error, DictInvalid):
        return "is empty; must be a mapping"
    return f"is empty and {error.msg}"


def _error_message(error: Invalid, value: object, text: str | None) -> str:
    """Return the message for an invalid value. `spelling` is its source text, if that differs from the value."""
    if value is None:
        return _empty_value_message(error, text)
    if isinstance(value, (dict, list)) or isinstance(error, DictInvalid):
        expected = _EXPECTED_TYPES.get(type(error))
        return f"must be {expected}, not {describe_type(value)}" if expected else f"{describe_type(value)} {error.msg}"
    if text is not None and isinstance(error, ExpectedStringError):
        spelling = _truncate(text)
        return f"YAML reads {spelling} as {_describe_parsed_value(value)}; write it in quotes: {json.dumps(spelling)}"
    written = value.text if isinstance(value, AmbiguousScalar) else value
    if isinstance(error, ExpectedNumberError) and isinstance(written, str) and (zero := _LEADING_ZERO.fullmatch(written)):
        if isinstance(value, str) and text is not None:
            return f"the value of {quote_value(text)} has a leading zero; remove it"
        return f"{written} has a leading zero; write {zero[1]}"
    if isinstance(value, AmbiguousScalar):
        advice = "; write it in plain digits" if isinstance(error, ExpectedNumberError) else f", which {error.msg}"
        return f"YAML reads {_truncate(text or '')} as {value.parsed_as}{advice}"
    is_quoted_number = isinstance(value, str) and PLAIN_NUMBER.fullmatch(value) and isinstance(error, ExpectedNumberError)
    if isinstance(value, str) and text is not None:  # show the source text, because a substituted value may be a secret
        return f"the value of {quote_value(text)} {error.msg}"
    quoted = isinstance(value, str) and _was_quoted(value)
    display = json.dumps(_truncate(str(value))) if quoted else quote_value(value if text is None else text)
    return f"{display} {error.msg}" + ("; remove the quotes" if is_quoted_number else "")


def _was_quoted(value: str) -> bool:
    """Return whether the string must have been quoted, because YAML would otherwise read it as another type."""
    return value.isprintable() and not isinstance(parse_yaml(value).value, str)


def _describe_parsed_value(value: object) -> str:
    return value.parsed_as if isinstance(value, AmbiguousScalar) else describe_scalar(value)


def _truncate(text: str) -> str:
    return text if len(text) <= 60 else text[:60] + "…"


@dataclass(frozen=True, slots=True)
class Key:
    """The declaration of one configuration key.

    Attributes:
        name: The key, or `ANY_NAME`.
        validator: A `Validator`, or any other voluptuous schema (which requires `schema` or `keys`).
        doc: A one-line description in Markdown. Links are relative to docs/reference/.
        default: The behavior when the key is absent, in Markdown. Empty if there is nothing to document.
        missing_message: The error when the key is absent. Empty if the key is optional.
        requires: (other key, error message) for each key that must be set together with this one.
        unless: A key that lifts `requires` when it is set.
        keys: The nested keys, if the value is a mapping.
        entry_keys: Nested keys that only the reference lists, because the validator has its own JSON Schema.
        range: Overrides the range of the validator.
        schema: Overrides the JSON Schema of the validator.
        keep_spelling: Whether numbers are returned as their source text (`1.10`, not 1.1).
    """

    name: str
    validator: Any
    doc: str
    default: str = ""
    missing_message: str = ""
    requires: tuple[tuple[str, str], ...] = ()
    unless: str = ""
    keys: tuple[Key, ...] = ()
    range: str = ""
    schema: JsonSchema = field(default_factory=dict)
    keep_spelling: bool = False
    entry_keys: tuple[Key, ...] = ()

    @property
    def display_range(self) -> str:
        return self.range or (self.validator.range if isinstance(self.validator, Validator) else "")

    @property
    def value_schema(self) -> JsonSchema:
        return self.schema or (self.validator.schema if isinstance(self.validator, Validator) else {})


def schema_for_keys(keys: Iterable[Key], *suggest: KeySuggester) -> dict[Any, Any]:
    """Return the voluptuous mapping for these keys. `suggest` is passed to `strict_mapping`."""
    return strict_mapping(
        {Required(k.name, k.missing_message) if k.missing_message else Optional(k.name): k.validator for k in keys}, *suggest
    )


def json_schema_for_keys(keys: Sequence[Key]) -> JsonSchema:
    """Return the JSON Schema of a flat mapping that allows only these keys."""
    return {
        "type": "object",
        "properties": {key.name: key.value_schema for key in keys},
        "required": [key.name for key in keys if key.missing_message],
        "additionalProperties": False,
    }


def find_missing_dependencies(keys: Iterable[Key], values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each key that is set without a key that it requires."""
    for key in keys:
        if key.name in values and key.unless not in values:
            yield from ((key.name, message) for needed, message in key.requires if needed not in values)


def restore_spelling(value: object, path: KeyPath, document: YamlDocument) -> Any:
    """Replace each number in the value at `path` with its source text. Lists become tuples."""
    if isinstance(value, dict):
        return {name: restore_spelling(item, (*path, name), document) for name, item in value.items()}
    if isinstance(value, list):
        return tuple(restore_spelling(item, (*path, n), document) for n, item in enumerate(value))
    return value if value is None or isinstance(value, str) else document.spellings[path]
