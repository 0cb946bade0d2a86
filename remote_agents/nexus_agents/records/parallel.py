"""Run network calls concurrently, so that their round trips and timeouts do not add up."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from ..common.runtime import Thread

K = TypeVar("K")
V = TypeVar("V")


def in_parallel(function: Callable[[K], V], items: Iterable[K]) -> dict[K, V]:
    """Call `function` in one thread per item, and return the results by item. It must not raise."""
    results: dict[K, V] = {}

    def run(item: K) -> None:
        results[item] = function(item)

    threads = [Thread(target=run, args=(item,), daemon=True) for item in items]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return results
