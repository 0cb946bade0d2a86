"""Redact secrets from text and JSON values.

Known secrets are replaced by their names, including in JSON, URL and base64 encoding. Anything else that looks like a
password is masked.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

_MIN_SECRET_LENGTH = 4  # a shorter value would match all over the text, and is guessable anyway
SECRET_KEYWORDS = (
    r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|api[_-]?key|private[_-]?key|credentials?|authorization|cookie)"
)
_SECRET_ASSIGNMENT = re.compile(
    rf"(?i)({SECRET_KEYWORDS}[\w.-]*[\"']?\s*[:=]\s*[\"'\[]*(?:bearer |basic )?)([^\s\"',;&\]]+)"
)
_SECRET_OPTION = re.compile(rf"(?i)(--?[\w-]*{SECRET_KEYWORDS}[\w-]*[ =])(\S+)")
_URL_PASSWORD = re.compile(r"(://[^/\s:@]*:)([^@\s/]+)(@)")
_PEM_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL)


class Redactor:
    """A filter that removes secrets from text and JSON values."""

    def __init__(self, secrets: Mapping[str, str]) -> None:
        """Take a mapping from each secret to its label. Longer secrets are replaced first, as one may contain another."""
        forms = {form: name for value, name in secrets.items() for form in _encoded_forms(value)}
        self._forms = sorted(forms.items(), key=lambda pair: -len(pair[0]))

    def redact_known(self, text: str) -> str:
        """Replace known secrets with their labels."""
        for form, name in self._forms:
            if form in text:
                text = text.replace(form, f"<{name}>")
        return text

    def redact_text(self, text: str) -> str:
        """Replace known secrets with their labels, and mask anything else that looks like a secret."""
        text = _URL_PASSWORD.sub(r"\1<hidden>\3", _PEM_PRIVATE_KEY.sub("<private key>", self.redact_known(text)))
        return _SECRET_OPTION.sub(_mask_match, _SECRET_ASSIGNMENT.sub(_mask_match, text))

    def redact_json(self, value: Any) -> Any:
        """Redact every string in a JSON value, including keys."""
        if isinstance(value, str):
            return self.redact_text(value)
        if isinstance(value, Mapping):
            return {self.redact_text(str(key)): self.redact_json(item) for key, item in value.items()}
        return [self.redact_json(item) for item in value] if isinstance(value, (list, tuple)) else value


def _mask_match(match: re.Match[str]) -> str:
    """Mask the matched value, unless it has already been replaced by a label."""
    return match[0] if match[2].startswith("<") else f"{match[1]}<hidden>"


def _encoded_forms(value: str) -> Iterator[str]:
    """Yield the encodings of a value and of each of its lines, because logs split multi-line values."""
    for line in {value, *map(str.strip, value.splitlines())}:
        if len(line) >= _MIN_SECRET_LENGTH and not line.startswith("-----"):
            in_base64 = base64.b64encode(line.encode()).decode().rstrip("=")
            in_url = re.sub(rb"[^A-Za-z0-9_.~-]", lambda match: b"%%%02X" % match[0][0], line.encode()).decode()
            yield from (line, json.dumps(line)[1:-1], in_url, in_base64)
