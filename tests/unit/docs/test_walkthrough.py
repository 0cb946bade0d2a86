"""The parser and the output comparison with which the end-to-end tests follow the tutorial."""

import pytest

from tests.support.walkthrough import Command, File, output_matches, read_steps


def test_blocks_become_files_and_commands() -> None:
    page = "```python\n# a.py\n```\n\n<!-- test: power-on -->\n\n```sh\nls\n```\n\n```text\na.py\n```\n```sh\npwd\n```\n"
    assert read_steps(page) == [File("a.py", "# a.py\n"), Command("ls\n", ("power-on",), "a.py\n"), Command("pwd\n")]


@pytest.mark.parametrize(
    ("shown", "real", "matches"),
    [
        ("sent 4f1c22ab, 2 MB in 3.5 s", "sent  09bd77e1, 900 kB\nin 12 s", True),
        ("first\n...\nlast", "first\na\nb\nlast", True),
        ("first\n...\nlast", "first\nlast\nerror", False),
        ("9 Hello", "9 Hello\n1 curl: (22) 502", False),
        ("healthy", "unhealthy", False),
    ],
)
def test_only_figures_and_marked_omissions_may_differ(shown: str, real: str, matches: bool) -> None:
    assert output_matches(shown, real) is matches
