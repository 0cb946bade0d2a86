"""Substitute `${NAME}` and `${secret:NAME}` in strings, following Compose's rules.

Also supported are `${NAME:-default}`, `${NAME:+alternative}`, `${NAME:?message}`, and `$$` for a literal dollar sign. No
shell is involved, and substituted values are not expanded again.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from ...common.formatting import quote_value

MAX_INTERPOLATED_CHARS = 4 << 20  # total per file, because repeated references multiply the size of a value
SECRET_NOT_ALLOWED_MESSAGE = (
    "${secret:…} is only allowed in env values, because other settings are not private. For an argument, list the secret "
    "under secrets and let a shell expand it: [sh, -c, 'exec PROGRAM \"$NAME\"']"
)

_MAX_NESTING = 8  # defaults within defaults
_EXPRESSION = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)(?:(:?)([-?+])(.*))?", re.DOTALL)
_SECRET_EXPRESSION = re.compile(r"secret:(?![-?+])(.*)", re.DOTALL)  # a variable called `secret` may have a default
_SECRET_REFERENCE = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)(:url)?")
_BRACE = re.compile(r"[{}]")
_LITERAL_TEXT = re.compile(r"[^$\\'\"]+")
_UNBRACED_VARIABLE = re.compile(r"\$([A-Za-z_][A-Za-z0-9_]*)")

VariableLookup = Callable[[str], str | None]  # returns a variable's value, or None if it is not set


class SecretTemplate(str):
    """A string with secret references. Validators see the references as written in services.yml.

    Attributes:
        parts: Literal text and secret names, alternating, starting and ending with text. A name has the suffix `:url` if the
            value must be URL-encoded.
    """

    __slots__ = ("parts",)
    parts: list[str]


def parse_secret_reference(text: str) -> SecretTemplate | None:
    """Return the template for `${secret:TEXT}`, or None if `text` is not a valid secret name."""
    return _template_from_parts(["", text, ""]) if _SECRET_REFERENCE.fullmatch(text) else None


def join_templates(texts: Sequence[str]) -> str:
    """Concatenate strings. The result is a `SecretTemplate` if any of them is one."""
    if not any(isinstance(text, SecretTemplate) for text in texts):
        return "".join(texts)
    parts = [""]
    for text in texts:
        first, *rest = text.parts if isinstance(text, SecretTemplate) else [text]
        parts = [*parts[:-1], parts[-1] + first, *rest]
    return _template_from_parts(parts)


def _template_from_parts(parts: list[str]) -> SecretTemplate:
    template = SecretTemplate("".join(f"${{secret:{part}}}" if n % 2 else part for n, part in enumerate(parts)))
    template.parts = parts
    return template


class InterpolationError(ValueError):
    """Substitution failed. The message is self-contained and never includes a variable's value."""


class InterpolationLimitError(InterpolationError):
    """The substituted text of one file exceeds `MAX_INTERPOLATED_CHARS`."""


@dataclass(slots=True)
class Interpolator:
    """Variable substitution for the strings of one file, with a shared size limit.

    Attributes:
        lookup: The source of the variables.
        allow_unbraced: Whether to substitute `$NAME` too, as in an env file.
        escapes: The replacement for each character that may follow a backslash.
        allow_secrets: Whether to accept `${secret:NAME}`. A string that uses it becomes a `SecretTemplate`.
    """

    lookup: VariableLookup
    allow_unbraced: bool = False
    escapes: Mapping[str, str] = field(default_factory=dict)
    allow_secrets: bool = False
    _budget: int = MAX_INTERPOLATED_CHARS

    def interpolate(self, text: str, depth: int = 0) -> str:
        """Substitute variables in `text`. Raises InterpolationError if one is unset or the syntax is invalid."""
        self._consume_budget(len(text))
        pieces, index = [], 0
        while index < len(text):
            replacement, end = self._expand_at(text, index, depth)
            pieces.append(text[index:end] if replacement is None else replacement)
            index = end
        return join_templates(pieces)

    def interpolate_command(self, text: str) -> str:
        """Substitute variables in a command line, quoting each value so that shell-style splitting does not split it."""
        self._consume_budget(len(text))
        pieces, quote, index = [], "", 0
        while index < len(text):
            if text[index] == "\\" and quote != "'":
                pieces.append(text[index : index + 2])
                index += 2
                continue
            replacement, end = self._expand_at(text, index, 0)
            if replacement is not None:  # close the surrounding quote, add the quoted value, then reopen the quote
                pieces.append(f"{quote}{shlex.quote(replacement)}{quote}" if replacement else "")
            else:
                pieces.append(text[index:end])
                if text[index] in "'\"" and quote in ("", text[index]):
                    quote = "" if quote else text[index]
            index = end
        return "".join(pieces)

    def _expand_at(self, text: str, start: int, depth: int) -> tuple[str | None, int]:
        """Return the replacement for the token at `start` (None if it is literal) and the index after the token."""
        if text[start] == "\\" and text[start + 1 : start + 2] in self.escapes:
            return self.escapes[text[start + 1]], start + 2
        if text.startswith("$$", start):
            return "$", start + 2
        if text.startswith("${", start):
            end = _find_closing_brace(text, start)
            return self._evaluate(text[start + 2 : end], depth), end + 1
        if self.allow_unbraced and (name := _UNBRACED_VARIABLE.match(text, start)):
            return self._evaluate(name[1], depth), name.end()
        literal = _LITERAL_TEXT.match(text, start)
        return None, literal.end() if literal else start + 1

    def _evaluate(self, expression: str, depth: int) -> str:
        if secret := _SECRET_EXPRESSION.fullmatch(expression):
            return self._expand_secret(secret[1])
        parts = _EXPRESSION.fullmatch(expression)
        if depth > _MAX_NESTING:
            raise InterpolationError(f"has defaults that are nested more than {_MAX_NESTING} levels deep")
        if parts is None:
            raise InterpolationError(
                f"{quote_value('${' + expression + '}')} is not of the form ${{NAME}}; write $${{ for a literal ${{"
            )
        name, colon, operator, argument = parts.groups()
        value = self.lookup(name)
        is_set = bool(value) if colon else value is not None
        if operator == "+":
            return self.interpolate(argument, depth + 1) if is_set else ""
        if not is_set and operator == "-":
            return self.interpolate(argument, depth + 1)
        if not is_set:
            raise InterpolationError(_unset_variable_message(name, argument, empty=value is not None))
        self._consume_budget(len(value or ""))
        return value or ""

    def _expand_secret(self, name: str) -> str:
        if not self.allow_secrets:
            raise InterpolationError(SECRET_NOT_ALLOWED_MESSAGE)
        if (template := parse_secret_reference(name)) is None:
            reference = quote_value("${secret:" + name + "}")
            raise InterpolationError(f"{reference} is not of the form ${{secret:NAME}} or ${{secret:NAME:url}}")
        return template

    def _consume_budget(self, characters: int) -> None:
        self._budget -= characters
        if self._budget < 0:
            raise InterpolationLimitError(f"the substituted text is larger than {MAX_INTERPOLATED_CHARS >> 20} MiB")


def _find_closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that closes the `${` at `start`.

    As in Compose, the braces in a default are paired, and the last one closes it if they do not balance.
    """
    depth = 0
    for match in _BRACE.finditer(text, start):
        depth += 1 if match[0] == "{" else -1
        if depth == 0:
            return match.start()
    if (last := text.rfind("}", start)) < 0:
        raise InterpolationError("contains ${ without a closing }; write $${ for a literal ${")
    return last


def _unset_variable_message(name: str, reason: str | None, empty: bool) -> str:
    state = "is empty" if empty else "is not set"
    if reason:
        return f"{name} {state}: {reason if reason.isprintable() and len(reason) <= 200 else quote_value(reason)}"
    hint = f"set it in your environment or in .env next to this file, or write ${{{name}:-DEFAULT}}"
    return f"{name} {state}; {hint} ($${{{name}}} passes a literal ${{{name}}} to the service)"
