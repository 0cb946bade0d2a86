"""Stream a saved image to hosts, omitting the layers they already have.

The output of `docker save` is split into layers. `docker load` looks up each layer in its store before it opens the
layer's file, so the file of a known layer can be omitted (moby, image/tarexport/load.go, unchanged from 20.10 to 29).
With the containerd image store, Docker requires every layer.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import posixpath
import tarfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import IO

from ..common.errors import NexusError
from ..config.model.image import LocalImage

_CHUNK_SIZE = 1 << 17
_MAX_JSON_BYTES = 8 << 20  # for the manifest and the configuration, which are read into memory
_GZIP_MAGIC = b"\x1f\x8b\x08"
_GZIP_LEVEL = 1  # the fastest level, which outruns most networks; higher levels gain little on most layers


class ImageArchive:
    """The output of `docker save`. Each layer is compressed once, next to that file, and shared by all hosts.

    Attributes:
        config: The image's configuration, as JSON.
    """

    def __init__(self, image: LocalImage, file: Path) -> None:
        """Read the manifest in `file`. Raises NexusError if the file is not an archive of `image`."""
        self.image, self._file, self._lock = image, file, Lock()
        try:
            with _LimitedFile(file) as limited, tarfile.open(fileobj=limited, mode="r:") as tar:
                self.config, self._layers = self._read_manifest(tar)
                for name in self._layers.values():  # an archive from a worker may be forged
                    _open_member(tar, _resolve_member(tar, name))
        except (tarfile.TarError, LookupError, ValueError, TypeError, AttributeError) as error:
            raise NexusError(f"cannot read the output of docker save {image.local_name}: {error}") from error

    def _read_manifest(self, tar: tarfile.TarFile) -> tuple[bytes, dict[str, str]]:
        """Return the image's configuration and a mapping from each layer to its file in the archive."""
        for item in json.loads(_read_member(tar, "manifest.json")):
            config = _read_member(tar, item["Config"])
            if tuple(json.loads(config)["rootfs"]["diff_ids"]) == self.image.layers:
                return config, dict(zip(self.image.layers, item["Layers"], strict=True))
        raise ValueError("the image's layers are missing")

    def has_valid_layers(self) -> bool:
        """Return whether the content of each layer matches its digest. The containerd image store saves it compressed."""
        with suppress(tarfile.TarError, gzip.BadGzipFile, EOFError, zlib.error), tarfile.open(self._file, "r:") as tar:
            for layer, name in self._layers.items():
                reader, digest = _open_member(tar, _resolve_member(tar, name)), hashlib.sha256()
                is_compressed = reader.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC
                reader.seek(0)
                content = gzip.GzipFile(fileobj=reader, mode="rb") if is_compressed else reader
                while chunk := content.read(_CHUNK_SIZE):
                    digest.update(chunk)
                if f"sha256:{digest.hexdigest()}" != layer:
                    return False
            return True
        return False

    def upload_size(self, existing_layers: int) -> int:
        """Return the bytes to upload to a host that already has the first `existing_layers` layers."""
        return sum(self._compress_layer(layer).stat().st_size for layer in self._missing_layers(existing_layers))

    def stream(self, existing_layers: int) -> Iterator[bytes]:
        """Yield a tar.gz for `docker load`, omitting the first `existing_layers` layers. It can be called repeatedly."""
        layers = [_layer_file_name(layer) for layer in self.image.layers]
        manifest = {"Config": "config.json", "RepoTags": [self.image.name], "Layers": layers}
        yield _compressed_member("manifest.json", json.dumps([manifest]).encode())
        yield _compressed_member("config.json", self.config)
        for layer in self._missing_layers(existing_layers):
            with self._compress_layer(layer).open("rb") as reader:
                while chunk := reader.read(_CHUNK_SIZE):
                    yield chunk
        yield _gzip(bytes(2 * tarfile.BLOCKSIZE))

    def _missing_layers(self, existing_layers: int) -> list[str]:
        return list(dict.fromkeys(self.image.layers[existing_layers:]))

    def _compress_layer(self, layer: str) -> Path:
        """Compress a layer as a separate gzip member. Concatenated members form a valid gzip stream."""
        compressed = self._file.with_name(f"{_layer_file_name(layer)}.gz")
        with self._lock:
            if not compressed.exists():
                temporary = compressed.with_suffix(".half")
                with tarfile.open(self._file, "r:") as tar, gzip.open(temporary, "wb", compresslevel=_GZIP_LEVEL) as writer:
                    member = _resolve_member(tar, self._layers[layer])
                    writer.write(_tar_header(_layer_file_name(layer), member.size))
                    _copy(_open_member(tar, member), writer)
                    writer.write(bytes(-member.size % tarfile.BLOCKSIZE))
                temporary.rename(compressed)
        return compressed


class _LimitedFile(io.FileIO):
    """A file from which only the headers and the JSON of an archive can be read. `tarfile` keeps all headers in memory."""

    _remaining = 4 * _MAX_JSON_BYTES

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= self._remaining:
            raise ValueError("its metadata is too large")
        self._remaining -= size
        return super().read(size)


def _layer_file_name(layer: str) -> str:
    return f"{layer.removeprefix('sha256:')}.tar"


def _compressed_member(name: str, content: bytes) -> bytes:
    return _gzip(_tar_header(name, len(content)) + content + bytes(-len(content) % tarfile.BLOCKSIZE))


def _gzip(content: bytes) -> bytes:
    return gzip.compress(content, _GZIP_LEVEL, mtime=0)


def _tar_header(name: str, size: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mode = size, 0o644
    return info.tobuf(tarfile.GNU_FORMAT)


def _resolve_member(tar: tarfile.TarFile, name: str) -> tarfile.TarInfo:
    """Look up a member, following a link: Docker before version 25 writes a duplicate layer as a symbolic link."""
    member = tar.getmember(name)
    return tar.getmember(posixpath.normpath(f"{posixpath.dirname(name)}/{member.linkname}")) if member.issym() else member


def _open_member(tar: tarfile.TarFile, member: tarfile.TarInfo) -> IO[bytes]:
    file = tar.extractfile(member) if member.isreg() and not member.issparse() else None
    if file is None:
        raise ValueError(f"{member.name!r} is not a regular file")
    return file


def _read_member(tar: tarfile.TarFile, name: str) -> bytes:
    member = _resolve_member(tar, name)
    if member.size > _MAX_JSON_BYTES:
        raise ValueError(f"{name!r} is too large")
    return _open_member(tar, member).read()


def _copy(reader: IO[bytes], writer: gzip.GzipFile) -> None:
    while chunk := reader.read(_CHUNK_SIZE):
        writer.write(chunk)
