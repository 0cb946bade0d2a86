"""Send and receive the layers of an image between hosts, with either of Docker's image stores.

The receiver builds its own archive from verified layers, so Docker never gets a path, a tag or a manifest from the peer.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import socket
import subprocess
import tempfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from ..protocol.codec import parse_json
from ..protocol.delivery import Artifact
from ..protocol.image_archive import (
    ImageArchive,
    Layer,
    describe_blob,
    gzip_chunks,
    open_saved_image,
    parse_layer_lists,
    shared_layers,
)
from ..protocol.image_content import content_digest, verified_image_config
from ..protocol.images import LOCAL_IMAGE_REGISTRY, WORKER_BUILD_TAG
from ..protocol.peers import IMAGES_SCRIPT
from .grants import RUNTIME_DIRECTORY
from .peer_client import CHUNK_SIZE, require_space
from .store import DOCKER_TIMEOUT

_MAX_JSON_BYTES = 2 << 20
_LOAD_TIMEOUT = 1500  # seconds
_SAVE_BYTES_PER_SECOND = 1 << 20  # `docker save` on a busy host is faster than this
_MAX_SAVE_SECONDS = 900
_SPOOL_DIRECTORY = "var/tmp"


class _Image(NamedTuple):
    name: str
    layers: tuple[str, ...]


class ImageSender(Protocol):
    """The peer or the upload that provides an image. Everything that it returns is verified."""

    def read(self, part: str, limit: int, extra_seconds: float = 0, /) -> bytes:
        """Return the `index` or the `config`."""

    def stream(self, part: str, /) -> Iterator[bytes]:
        """Yield the compressed layer that has this content digest."""


class ImageFiles(NamedTuple):
    """The output of `docker image inspect`, and an archive of all but the first `skip` layers. Both are from `spool`."""

    inspected: Path
    archive: Path
    skip: int = 0


def inspect_image(name: str) -> bytes:
    """Return the output of `docker image inspect`. Raises OSError."""
    return _run(["docker", "image", "inspect", "--", name])


def share_socket(name: str, root: Path) -> Path:
    """Return the socket on which `shared_image` provides this image."""
    return root / RUNTIME_DIRECTORY / hashlib.sha256(name.encode()).hexdigest()[:16]


def read_index(name: str, root: Path) -> bytes:
    """Like `inspect_image`, but also for an image that a deploy has uploaded and Docker has not loaded yet."""
    try:
        return inspect_image(name)
    except ChildProcessError:
        with ExitStack() as cleanup:
            if files := _open_shared(name, root, cleanup):
                return files.inspected.read_bytes()
        raise


@contextmanager
def open_parts(name: str, root: Path) -> Iterator[dict[str, Iterator[bytes]]]:
    """Yield an image's compressed configuration and layers for a peer, by part. Raises OSError or ValueError."""
    with ExitStack() as cleanup:
        files = _open_shared(name, root, cleanup) or save_image(name, root, cleanup)
        image = _parse_image(name, json.loads(files.inspected.read_bytes())[0])
        with open_saved_image(image, files.archive, files.skip) as (config, layers):
            yield {"config": gzip_chunks([config]), **layers}


def save_image(name: str, root: Path, cleanup: ExitStack) -> ImageFiles:
    """Store the whole output of `docker save`, because its list of layers comes last. Raises OSError."""
    index = inspect_image(name)
    require_space(root / _SPOOL_DIRECTORY, 2 * json.loads(index)[0]["Size"])  # the classic store writes its own copy first
    with subprocess.Popen(["docker", "save", "--", name], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as save:
        assert save.stdout is not None  # noqa: S101
        archive = spool(iter(partial(save.stdout.read, CHUNK_SIZE), b""), root, cleanup)
    return ImageFiles(spool([index], root, cleanup), archive)


def _open_shared(name: str, root: Path, cleanup: ExitStack) -> ImageFiles | None:
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(share_socket(name, root)))
        skip, descriptors, _, _ = socket.recv_fds(connection, 16, 2)
        for descriptor in descriptors:
            cleanup.callback(os.close, descriptor)
        index, archive = (Path(f"/proc/self/fd/{descriptor}") for descriptor in descriptors)
        return ImageFiles(index, archive, int(skip))
    return None


def list_layers(root: Path, repositories: Sequence[str] = ()) -> list[str]:
    """Return the output of `images.sh layers`, for the images of these repositories or else for all. Raises OSError."""
    return _run([*_script(root), "layers", *repositories]).decode().splitlines()


def _script(root: Path) -> list[str]:
    return ["sh", f"{root}{IMAGES_SCRIPT}", str(root).rstrip("/")]


def receive_image(
    artifact: Artifact, peer: ImageSender, root: Path, on_load: Callable[[], None], repositories: Sequence[str] = ()
) -> None:
    """Download the layers that this host lacks, verify them, and load the image under the artifact's name.

    `on_load` is called when the download is complete. With `repositories`, only their layers are reused, so that the sender
    cannot obtain another image's layer by naming its digest.

    Raises:
        PeerError: The transfer failed.
        ValueError, LookupError, TypeError, AttributeError: The peer's copy is invalid.
        OSError: Docker failed, or the disk is almost full.
    """
    script = _script(root)
    [inspected] = parse_json(peer.read("index", _MAX_JSON_BYTES))
    _verify_index(artifact, inspected)
    image = _parse_image(artifact.name, inspected)
    existing = shared_layers(image.layers, parse_layer_lists(list_layers(root, repositories)))
    if len(existing) == len(image.layers) and _tag_identical_image(image.name, content_digest(inspected), script):
        return
    storage = Path(_run(["docker", "info", "--format", "{{.DockerRootDir}}"]).decode().strip())
    storage = next(path for path in (storage, *storage.parents) if path.exists())  # the unit's sandbox may hide it
    save_seconds = max(0, min(_MAX_SAVE_SECONDS, inspected["Size"] // _SAVE_BYTES_PER_SECOND))
    config = verified_image_config(peer.read("config", _MAX_JSON_BYTES, save_seconds), inspected)
    with ExitStack() as cleanup:
        sizes: list[int] = []

        @cache
        def download(content: str) -> tuple[Layer, Path]:
            chunks = _within_half_of_free_space(peer.stream(content), root / _SPOOL_DIRECTORY)
            file = spool(_verified(chunks, content, storage, sizes.append), root, cleanup)
            sizes.append(file.stat().st_size)  # Docker stores both forms
            return describe_blob(content, file)

        def load(reused: Sequence[Layer]) -> None:
            archive = ImageArchive(image, config, tuple(map(download, image.layers[len(reused) :])))
            require_space(storage, sum(sizes))
            on_load()
            _run([*script, "load", image.name, archive.manifest(reused).decode()], archive.stream(reused), _LOAD_TIMEOUT)

        try:
            load(existing)
        except ChildProcessError:  # the host may have lost layers since they were listed, or its Docker requires all
            if not existing:
                raise
            load(())


def _tag_identical_image(name: str, digest: str, script: Sequence[str]) -> bool:
    """Give `name` to a deployed image with this content digest, and return whether there is one.

    Services that share a build differ only in the repository. Otherwise the peer would save the whole image for each.
    """
    suffix = ":" + name.rpartition(":")[2]
    for other in _run(["docker", "image", "ls", "--format", "{{.Repository}}:{{.Tag}}"]).decode().split():
        if other.startswith(f"{LOCAL_IMAGE_REGISTRY}/") and other.endswith(suffix):
            with suppress(ChildProcessError):  # it was just removed
                if content_digest(json.loads(inspect_image(other))[0]) == digest:
                    _run([*script, "tag", other, name])
                    return True
    return False


def _verify_index(artifact: Artifact, inspected: Any) -> None:
    """Raise ValueError unless this is the artifact. 0.3.0 recorded no digest for a build on a worker."""
    expected = artifact.digest or artifact.build
    if WORKER_BUILD_TAG not in expected and content_digest(inspected) != expected.rpartition(":")[2]:
        raise ValueError("it has other layers or settings")


def _parse_image(name: str, inspected: Any) -> _Image:
    layers = tuple(inspected["RootFS"]["Layers"] or ())
    if not all(re.fullmatch("sha256:[0-9a-f]{64}", layer) for layer in layers):  # they become paths in an archive
        raise ValueError("invalid layer digest")
    return _Image(name, layers)


def _verified(chunks: Iterable[bytes], content: str, storage: Path, on_size: Callable[[int], None]) -> Iterator[bytes]:
    """Pass on a compressed layer, and raise ValueError or zlib.error unless it has this content.

    `on_size` gets its uncompressed size. No digest covers that size, so the space in `storage` is its only limit.
    """
    digest, size, stream = hashlib.sha256(), 0, None
    for chunk in chunks:
        yield (data := chunk)
        while data:
            if stream is None or stream.eof:  # gzip data can have several members
                stream = zlib.decompressobj(16 + zlib.MAX_WBITS)
            digest.update(piece := stream.decompress(data, 8 * CHUNK_SIZE))
            require_space(storage, size := size + len(piece))
            data = stream.unused_data if stream.eof else stream.unconsumed_tail
    if not (stream and stream.eof and f"sha256:{digest.hexdigest()}" == content):
        raise ValueError(f"checksum mismatch in the layer {content[:19]}")
    on_size(size)


def _within_half_of_free_space(chunks: Iterable[bytes], directory: Path) -> Iterator[bytes]:
    """Stop an endless layer long before it affects the services. Docker would need more than the other half to load it."""
    size = 0
    for chunk in chunks:
        require_space(directory, size := size + len(chunk))
        yield chunk


def spool(chunks: Iterable[bytes], root: Path, cleanup: ExitStack) -> Path:
    """Write a file that has no name, so that it leaves nothing behind even if the process is killed.

    Returns:
        A path that is valid in this process until `cleanup` closes. Its last component is the file descriptor.
    """
    directory = root / _SPOOL_DIRECTORY
    file = cleanup.enter_context(tempfile.TemporaryFile(dir=directory))  # noqa: SIM115
    for chunk in chunks:
        require_space(directory, len(chunk))
        file.write(chunk)
    file.flush()
    return Path(f"/proc/self/fd/{file.fileno()}")


def _run(argv: Sequence[str], stdin: Iterable[bytes] = (), seconds: int = DOCKER_TIMEOUT) -> bytes:
    """Return a command's output. Raises OSError with ENOSPC for a full disk, and otherwise ChildProcessError."""
    command, pipe = ["timeout", str(seconds), *argv], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe) as process:
        assert process.stdin is not None  # noqa: S101
        with suppress(BrokenPipeError):
            process.stdin.writelines(stdin)
        output, errors = process.communicate()
    if not process.returncode:
        return output
    if b"no space left on device" in errors.lower():
        raise OSError(errno.ENOSPC, "not enough disk space for Docker")
    reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
    raise ChildProcessError(reason or f"Docker exited with code {process.returncode}")
