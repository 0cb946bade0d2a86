"""Decode the text files that users write."""

from __future__ import annotations

from .errors import InputError


class NotUtf8Error(InputError):
    """A user's file is not UTF-8. `line` is the 1-based line of the first invalid byte."""

    def __init__(self, source: str, line: int) -> None:
        super().__init__([f"{source}:{line}: is not UTF-8"], "save the file as UTF-8 in your editor")
        self.line = line


def decode_text(data: bytes, source: str, *, foreign: bool = False) -> str:
    """Decode a user's file as UTF-8, without its byte order mark. Line endings are preserved.

    Args:
        source: The file's name, as the error should show it.
        foreign: The file belongs to a program that reads bytes, such as Docker or ssh, so it may have a Latin-1 comment.
            Invalid bytes then become lone surrogates, as in file names.

    Raises:
        NotUtf8Error: The file has another encoding, or is binary.
    """
    try:
        text = data.decode("utf-8-sig", "surrogateescape" if foreign else "strict")
    except UnicodeDecodeError as error:
        raise NotUtf8Error(source, error.object.count(b"\n", 0, error.start) + 1) from None
    if "\0" in text:  # ASCII text in UTF-16 is valid UTF-8, with a NUL beside each character
        raise NotUtf8Error(source, text.count("\n", 0, text.index("\0")) + 1)
    return text
