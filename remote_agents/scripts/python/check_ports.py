"""Check concurrently whether TCP ports are reachable from this host."""

from __future__ import annotations

import asyncio
import os

TIMEOUT = 2.0  # seconds for one connection
MAX_CONNECTIONS = 200  # the usual limit is 1024 open files per process
RETRY_DELAY = 0.5  # seconds; long enough for an instance that is being replaced to return


async def check_port(semaphore: asyncio.Semaphore, address: str, port: int) -> str:
    async with semaphore:
        try:
            _, writer = await asyncio.wait_for(asyncio.open_connection(address, port), TIMEOUT)
        except asyncio.TimeoutError:  # not an alias of TimeoutError before Python 3.11
            return f"timed out after {TIMEOUT:.0f} s"
        except OSError as error:
            return os.strerror(error.errno) if error.errno else str(error)
        writer.close()
        return ""


async def check_all(targets: list[tuple[str, int]]) -> list[str]:
    """Return the connection error for each target, or "" if it is reachable. Failed connections are retried once."""
    semaphore = asyncio.Semaphore(MAX_CONNECTIONS)
    errors = await asyncio.gather(*(check_port(semaphore, *target) for target in targets))
    failed = [index for index, error in enumerate(errors) if error]
    if failed:
        await asyncio.sleep(RETRY_DELAY)
        retried = await asyncio.gather(*(check_port(semaphore, *targets[index]) for index in failed))
        for position, index in enumerate(failed):
            errors[index] = retried[position]
    return errors


def main(targets: list[tuple[str, int]]) -> list[str]:
    return asyncio.run(check_all(targets))
