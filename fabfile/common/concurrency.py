"""Wait for work in other threads without delaying Ctrl-C."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Semaphore, Thread

from .errors import NexusError


def run_concurrently[T](items: Iterable[T], work: Callable[[T], None], *, key: Callable[[T], Hashable], limit: int) -> None:
    """Call `work` for up to `limit` items at once. Items with the same key run in order, one at a time.

    After an exception, no further item starts. It is raised once the running ones have finished.
    """
    groups: dict[Hashable, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    slots, errors, finished = Semaphore(limit), list[BaseException](), SimpleQueue[None]()

    def run(group: list[T]) -> None:
        with slots:
            try:
                for item in group:
                    if not errors:
                        work(item)
            except BaseException as error:
                errors.append(error)
        finished.put(None)

    for group in groups.values():
        if len(groups) == 1:
            run(group)
        else:
            Thread(target=run, args=(group,), daemon=True).start()
    try:
        for _ in groups:
            get_interruptibly(finished)
    except BaseException as interruption:
        errors.insert(0, interruption)
    if errors:
        raise errors[0]


def collect_within[T](names: Iterable[str], query: Callable[[str], T], timeout: float) -> dict[str, T]:
    """Query all names at once, and return the results that arrive within `timeout` seconds. A NexusError is ignored.

    Unlike `for_each_host`, this does not wait until the connection to a frozen host fails.
    """
    results: dict[str, T] = {}

    def run(name: str) -> None:
        with suppress(NexusError):
            results[name] = query(name)

    threads, deadline = [Thread(target=run, args=(name,), daemon=True) for name in names], time.monotonic() + timeout
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(deadline - time.monotonic())
    return dict(results)


def start_in_background[T](work: Callable[[], T]) -> Future[T]:
    """Start `work` in a thread that the program does not wait for at its exit, unlike those of an executor."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


def get_interruptibly[T](queue: SimpleQueue[T]) -> T:
    """Wait for the next item, waking up regularly so that Python can run pending signal handlers.

    A signal that arrives just before the wait, or in another thread, does not interrupt it.
    """
    while True:
        with suppress(Empty):
            return queue.get(timeout=0.2)
