"""Users' text files are UTF-8, with or without a byte order mark."""

import pytest

from fabfile.common.text import NotUtf8Error, decode_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_utf8_is_read_exactly(encoding):
    assert decode_text("Bär\r\n😀\n".encode(encoding), "f") == "Bär\r\n😀\n"


@pytest.mark.parametrize(
    ("data", "line"), [("a\nBär".encode("latin-1"), 2), ("a\nb".encode("utf-16"), 1), (b"\xef\xbb\xbf\n\n\xff", 3)]
)
def test_another_encoding_is_refused_with_its_line(data, line):
    with pytest.raises(NotUtf8Error) as caught:
        decode_text(data, "notes.txt")
    assert caught.value.problems == (f"notes.txt:{line}: is not UTF-8",)


@pytest.mark.parametrize("foreign", [False, True])
def test_utf16_that_powershell_appended_is_refused(foreign):
    with pytest.raises(NotUtf8Error) as caught:
        decode_text(b"a\n" + "b\r\n".encode("utf-16-le"), "f", foreign=foreign)
    assert caught.value.line == 2


def test_foreign_file_retains_invalid_bytes():
    assert decode_text(b"\xef\xbb\xbf# B\xe4r", "f", foreign=True).encode(errors="surrogateescape") == b"# B\xe4r"
