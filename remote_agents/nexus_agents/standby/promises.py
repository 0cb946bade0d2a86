"""Store a host's state in `protocol.failover`: the promise on disk, and the deadline or the last contact in memory.

The promise is beside the image and not in it, so that a busy btrfs cannot delay it. Functions raise OSError.
"""

from __future__ import annotations

import math
from contextlib import suppress

from ..common.atomic_files import write_atomically
from ..common.runtime import now
from ..protocol.codec import ProtocolError, decode, encode, try_decode
from ..protocol.failover import Contact, LeaseRequest, Promise, confirm
from .image import Image

_NEVER = 2**53  # the deadline of a host that runs alone, as an integer for standby-lease.sh


def read_promise(image: Image, generation: int) -> Promise:
    """Return the stored promise for this generation, or an empty promise if none is stored."""
    try:
        stored = decode(Promise, image.promise_file.read_bytes())
    except FileNotFoundError:
        stored = Promise()
    except ProtocolError as error:
        raise OSError(f"{image.promise_file} {error}") from error
    return stored if stored.generation == generation else Promise(generation=generation)


def write_promise(image: Image, promise: Promise) -> None:
    """Store the promise so that it survives a power cut."""
    write_atomically(image.promise_file, encode(promise).decode(), 0o600)


def read_deadline(image: Image) -> float:
    """Return the last deadline since the host's boot, or 0."""
    with suppress(FileNotFoundError, ValueError):
        deadline = int(image.runtime_file("deadline").read_text())
        return math.inf if deadline == _NEVER else deadline
    return 0


def write_deadline(image: Image, deadline: float | None) -> None:
    """Store the monotonic time until which services may write, for standby-lease.sh to read.

    None deletes the deadline, which means that this host is not the active host.
    """
    if deadline is None:
        image.runtime_file("deadline").unlink(missing_ok=True)
    else:
        image.write_runtime_file("deadline", f"{int(min(deadline, _NEVER))}\n".encode())


def read_slow_at(image: Image) -> float:
    """Return when a write had last waited too long for the standby, or 0."""
    return image.read_runtime_time("slow")


def write_slow_at(image: Image, at: float) -> None:
    """Store the result of `read_slow_at`."""
    with image.locked("slow"):
        image.write_runtime_time("slow", at)


def read_contact(image: Image, generation: int) -> Contact | None:
    """Return the last confirmation for this generation since the host's boot. The caller holds the lock `lease`."""
    with suppress(FileNotFoundError):
        contact = try_decode(Contact, image.runtime_file("contact").read_bytes())
        return contact if contact and contact.generation == generation else None
    return None


def confirm_lease(image: Image, generation: int, request: LeaseRequest) -> None:
    """Record a confirmation on the standby. Raises PermissionError if the standby has refused the request's round."""
    with image.locked("lease"):
        promise = read_promise(image, generation)
        if not (result := confirm(promise, request, now())):
            raise PermissionError("the standby has been asked to take over")
        if result[0] != promise:
            write_promise(image, result[0])
        image.write_runtime_file("contact", encode(result[1]))
