"""Assert that code refuses for a given reason, without depending on the wording."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal


@contextmanager
def refused(reason: Refusal, naming: str | tuple[str, ...] = ()) -> Iterator[pytest.ExceptionInfo[RefusedError]]:
    """Assert that the block raises RefusedError with this reason.

    Args:
        reason: The expected reason.
        naming: Data that the message must contain, such as host names, paths and numbers. Only whole words match, so
            `mw1` does not count as `w1`. The hint is not searched, because it often repeats these names: check it
            through the yielded value.
    """
    with pytest.raises(RefusedError) as caught:
        yield caught
    error = caught.value
    assert error.reason is reason, f"expected {reason}, got {error.reason}: {error.message}"
    for item in (naming,) if isinstance(naming, str) else naming:
        assert re.search(rf"(?<!\w){re.escape(item)}(?!\w)", error.message), f"{item!r} is not in {error.message!r}"
