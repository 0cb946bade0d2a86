"""Decode the text files that users write."""

from __future__ import annotations

from .errors import InputError


class NotUtf8Error(InputError):
    """A user's file is not UTF-8. `line` is the 1-based line of the first invalid byte."""

    def __init__(self, source: str, line: int) -> None:
        super().__init__([f"{source}:{line}: is not UTF-8"], "save the file as UTF-8 in your editor")
        self.line = line


def decode_text(data: bytes, source: str) -> str:
    """Decode a user's file as UTF-8, without its byte order mark. Line endings are preserved.

    Args:
        source: The file's name, as the error should show it.

    Raises:
        NotUtf8Error: The file has another encoding, or is binary.
    """
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8Error(source, error.object.count(b"\n", 0, error.start) + 1) from None
