"""Recognize files that assign secrets."""

from __future__ import annotations

import pytest

from fabfile.common.secret_detection import looks_secret


@pytest.mark.parametrize(
    ("value", "is_secret"),
    [
        ('os.environ["SECRET_KEY"]', False),
        ("os.getenv('SECRET_KEY')", False),
        ('ENV["SECRET_KEY"]', False),
        ("process.env.SECRET_KEY", False),
        ('os.getenv("SECRET_KEY", "a-default")', True),
        ('"correct.horse"', True),
        ("hunter22(x)", True),
    ],
)
def test_lookup_of_a_variable_is_no_secret(value, is_secret):
    assert looks_secret("settings.py", f"SECRET_KEY={value}\n".encode()) is is_secret
