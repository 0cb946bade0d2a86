"""Download an image or a source from a host, and verify it against the digest that its spec records.

The host may be compromised. Nothing that it sends is unpacked or supplies a local path, and a download stops before it
fills the disk.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import re
import shutil
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO

from nexus_agents.protocol.image_archive import Export, ImageArchive, read_saved_image
from nexus_agents.protocol.image_content import verified_image_config
from nexus_agents.protocol.images import WORKER_BUILD_TAG
from nexus_agents.protocol.source_manifest import parse_record, split_records

from ..artifacts.source_store import DamagedObjectError, SourceStore
from ..common.errors import HostError, parsing_host_data
from ..common.scripts import load_python_script
from ..config.model.image import LocalImage
from ..ssh.errors import command_error
from ..ssh.execute import CommandLimits
from ..ssh.remote import Remote
from .model import SourceUpload, has_content_digest, image_repository, parse_local_image

_SHA256 = "[0-9a-f]{64}"
_MANIFEST_LIMIT = CommandLimits(idle_timeout=60, total_timeout=1800, max_output_bytes=1 << 28)  # 2 million files
_DOWNLOAD_LIMIT = CommandLimits(idle_timeout=900, total_timeout=7200, max_output_bytes=0)  # `docker save` starts slowly
_INSPECT_TIMEOUT = 180.0  # seconds; a Docker daemon that has just started first reads its images
_MIN_FREE_BYTES = 1 << 26
_CHUNK_SIZE = 1 << 20


def remote_image(remote: Remote, name: str, build: str) -> tuple[LocalImage, Export]:
    """Inspect the image `name`, and return it with a function that downloads it. It can only be loaded under that name.

    Args:
        build: The ID of the build. If it is that of a build on a worker, it says nothing about the content, and the host
            is trusted.

    Raises:
        NexusError: The host failed, or the image does not match `build`. The function raises it for the same reasons.
    """
    host, is_verifiable = remote.host.name, WORKER_BUILD_TAG not in build
    result = remote.run(["docker", "image", "inspect", "--", name], timeout=_INSPECT_TIMEOUT, repeat=True)
    if result.code:
        raise command_error(remote.host, result)
    with parsing_host_data(host, f"the image {name}"):
        [inspected] = json.loads(result.stdout)
        image = replace(parse_local_image(image_repository(name), inspected), name=name)
        if not all(re.fullmatch(f"sha256:{_SHA256}", layer) for layer in image.layers):  # they become paths in an archive
            raise ValueError("invalid layer digest")
        if is_verifiable and not has_content_digest(parse_local_image(name, inspected), build):
            raise _mismatch(host)

    def download(skip: int, directory: Path) -> ImageArchive:
        file, argv = directory / "saved.tar", ["python3", "-I", "-c", load_python_script("save_image"), name, str(skip)]
        with _download(remote, argv, (), directory) as reader, file.open("wb") as writer:
            while chunk := reader.read(_CHUNK_SIZE):
                _write(host, writer, directory, chunk)
        with parsing_host_data(host, f"the image {name}"):
            archive = read_saved_image(image, file, skip)
            if not archive.has_valid_layers():
                raise _mismatch(host)
            return replace(archive, config=verified_image_config(archive.config, inspected)) if is_verifiable else archive

    return image, download


def download_source(remote: Remote, store: SourceStore, source: SourceUpload) -> None:
    """Add a version to the store, which the caller has locked. Only the files that the store lacks are downloaded.

    Raises:
        HostError: The download failed, or the host's files do not match the version's checksum.
    """
    host = remote.host.name
    result = remote.run(["cat", f"{source.directory}/.{source.sha256}.manifest"], limit=_MANIFEST_LIMIT, repeat=True)
    if result.code:
        raise command_error(remote.host, result)
    if hashlib.sha256(result.stdout).hexdigest() != source.checksum:
        raise _mismatch(host)
    with parsing_host_data(host, f"the list of files of {source.service}"):
        files = {entry.sha256: entry for entry in map(parse_record, split_records(result.stdout)) if entry.sha256}
        # The checksum comes from a manager, which must not choose paths on this machine either.
        if not all(re.fullmatch(_SHA256, entry.sha256) and entry.size >= 0 for entry in files.values()):
            raise ValueError("invalid file checksum")
    if missing := [entry for entry in files.values() if not (store.objects / entry.sha256).exists()]:
        paths = b"".join(f"./{entry.path}\0".encode("utf-8", "surrogateescape") for entry in missing)
        argv = ["sh", "-c", 'cd "$1" && xargs -0 cat | gzip -1', "read", f"{source.directory}/{source.sha256}"]
        with _download(remote, argv, [paths], store.directory) as reader:
            if sum(entry.size for entry in missing) > shutil.disk_usage(store.directory).free - _MIN_FREE_BYTES:
                raise _disk_full(host, store.directory)
            try:
                for entry in missing:
                    store.add_object(entry.sha256, _read_chunks(reader, entry.size))
            except DamagedObjectError:
                raise _mismatch(host) from None
    store.save_manifest(result.stdout)


@contextmanager
def _download(remote: Remote, argv: Sequence[str], stdin: Iterable[bytes], directory: Path) -> Iterator[gzip.GzipFile]:
    """Run a command that prints gzip data, and yield a reader of the decompressed data. Raises HostError."""
    host = remote.host.name
    with tempfile.TemporaryFile(dir=directory) as file:
        result = remote.run(argv, stdin, limit=_DOWNLOAD_LIMIT, on_chunk=partial(_write, host, file, directory))
        if result.code:
            raise command_error(remote.host, result)
        file.seek(0)
        try:
            with gzip.GzipFile(fileobj=file, mode="rb") as reader:
                yield reader
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise HostError(host, f"cannot unpack the download: {error}") from error


def _read_chunks(reader: gzip.GzipFile, size: int) -> Iterator[bytes]:
    while chunk := reader.read(min(size, _CHUNK_SIZE)):
        size -= len(chunk)
        yield chunk


def _write(host: str, writer: IO[bytes], directory: Path, chunk: bytes) -> None:
    if writer.write(chunk) and shutil.disk_usage(directory).free < _MIN_FREE_BYTES:
        raise _disk_full(host, directory)


def _disk_full(host: str, directory: Path) -> HostError:
    return HostError(host, f"the download does not fit in {directory.parent}", "free space, or set TMPDIR or NEXUS_CACHE")


def _mismatch(host: str) -> HostError:
    return HostError(host, "its copy does not match the deployed digest; it is damaged, or the host is compromised")
