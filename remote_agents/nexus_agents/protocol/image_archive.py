"""Read the output of `docker save`, and write archives for `docker load` that omit the layers a host already has.

An archive is an OCI image layout, whose specification allows a blob to be omitted if the receiver has it. The classic image
store finds such a layer by the digest of its content, and the containerd store by the digest of its compressed blob.
"""

from __future__ import annotations

import hashlib
import io
import json
import posixpath
import tarfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import IO, Any, Protocol

_MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
_CONTENT_DIGEST = "containerd.io/uncompressed"  # the annotation in which BuildKit also records this
_CHUNK_SIZE = 1 << 17
_MAX_JSON_BYTES = 8 << 20  # for the manifest and the configuration, which are read into memory
_COMPRESSIONS = {b"\x1f\x8b\x08": "+gzip", b"\x28\xb5\x2f": "+zstd"}  # by the first bytes of a blob
_GZIP_LEVEL = 1  # the fastest level, which outruns most networks; higher levels gain little on most layers


class ArchiveError(ValueError):
    """The output of `docker save` is not an archive of the expected image."""


class Image(Protocol):
    """An image's name on the hosts, and the digests of its uncompressed layers, base layer first."""

    @property
    def name(self) -> str: ...

    @property
    def layers(self) -> tuple[str, ...]: ...


@dataclass(frozen=True, slots=True)
class Layer:
    """A layer of an image.

    Attributes:
        content: The digest of its uncompressed content.
        digest: The digest of its blob. The blob's fields are empty for a layer in the classic store, which has no blobs.
        size: The bytes of its blob.
    """

    content: str
    digest: str = ""
    size: int = 0
    media_type: str = ""

    @classmethod
    def from_descriptor(cls, item: Any) -> Layer:
        """Parse an entry of an archive's manifest. Raises LookupError, TypeError or ValueError if it is malformed."""
        return cls(str(item["annotations"][_CONTENT_DIGEST]), str(item["digest"]), int(item["size"]), str(item["mediaType"]))

    def descriptor(self) -> dict[str, object]:
        """Return its entry in a manifest."""
        blob = {"mediaType": self.media_type, "digest": self.digest or self.content, "size": self.size}
        return {**blob, "annotations": {_CONTENT_DIGEST: self.content}}


@dataclass(frozen=True, slots=True)
class ImageArchive:
    """The upper layers of an image, as files that all hosts share.

    Attributes:
        config: The image's configuration, as JSON.
        blobs: The last layers of the image in order, each with its file.
    """

    image: Image
    config: bytes
    blobs: tuple[tuple[Layer, Path], ...]

    def upload_size(self, existing: Sequence[Layer]) -> int:
        """Return the bytes of the blobs that `stream` sends."""
        return sum(layer.size for layer in dict(self._missing(existing)))

    def manifest(self, existing: Sequence[Layer]) -> bytes:
        """Return the manifest in `stream`. Its digest becomes the image's ID in the containerd store."""
        layers = [layer.descriptor() for layer in (*existing, *(layer for layer, _ in self._missing(existing)))]
        config = _descriptor("application/vnd.oci.image.config.v1+json", self.config)
        return json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST_TYPE, "config": config, "layers": layers}).encode()

    def stream(self, existing: Sequence[Layer]) -> Iterator[bytes]:
        """Yield a tar file for `docker load`.

        Args:
            existing: The first layers of the image as the host has them. They must include all that `blobs` lacks.
        """
        manifest, name = self.manifest(existing), self.image.name
        entry: dict[str, Any] = _descriptor(_MANIFEST_TYPE, manifest) | {"annotations": {"io.containerd.image.name": name}}
        paths = [_blob_path(layer["digest"]) for layer in json.loads(manifest)["layers"]]
        config_path = _blob_path(_digest(io.BytesIO(self.config)))
        for path, content in {
            "oci-layout": b'{"imageLayoutVersion": "1.0.0"}',
            "index.json": json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode(),
            "manifest.json": json.dumps([{"Config": config_path, "RepoTags": [name], "Layers": paths}]).encode(),
            _blob_path(entry["digest"]): manifest,
            config_path: self.config,
        }.items():
            yield _tar_header(path, len(content)) + content + bytes(-len(content) % tarfile.BLOCKSIZE)
        for layer, file in dict(self._missing(existing)).items():
            yield _tar_header(_blob_path(layer.digest), layer.size)
            with file.open("rb") as reader:
                yield from iter(partial(reader.read, _CHUNK_SIZE), b"")
            if padding := -layer.size % tarfile.BLOCKSIZE:
                yield bytes(padding)
        yield bytes(2 * tarfile.BLOCKSIZE)

    def _missing(self, existing: Sequence[Layer]) -> Sequence[tuple[Layer, Path]]:
        return self.blobs[len(existing) + len(self.blobs) - len(self.image.layers) :]


@contextmanager
def open_saved_image(image: Image, file: Path, skip: int) -> Iterator[tuple[bytes, dict[str, Iterator[bytes]]]]:
    """Read the output of `docker save`. Raises ArchiveError.

    Yields:
        The configuration, and the compressed chunks of each distinct layer after the first `skip`, by its content digest.
    """
    try:
        with tarfile.open(file, "r:") as tar:
            _require_blobs(tar, skip)
            config, names = _read_manifest(tar, image)
            pairs = zip(image.layers[skip:], names[skip:], strict=True)
            members = {content: _resolve_member(tar, name) for content, name in pairs}
            yield config, {content: _compress(_open_member(tar, member)) for content, member in members.items()}
    except (tarfile.TarError, LookupError, ValueError, TypeError, AttributeError) as error:
        raise ArchiveError(f"cannot read the output of docker save: {error}") from error


def read_saved_image(image: Image, file: Path, skip: int) -> ImageArchive:
    """Extract all but the first `skip` layers from the output of `docker save`, next to `file`. Raises ArchiveError."""
    blobs: dict[str, tuple[Layer, Path]] = {}
    with open_saved_image(image, file, skip) as (config, layers):
        for content, chunks in layers.items():
            blob = file.with_name(f"{file.name}.{len(blobs)}")
            with blob.open("wb") as writer:
                writer.writelines(chunks)
            blobs[content] = describe_blob(content, blob)
    return ImageArchive(image, config, tuple(blobs[content] for content in image.layers[skip:]))


def gzip_chunks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Compress a stream. Some of the resulting chunks are empty."""
    compressor = zlib.compressobj(_GZIP_LEVEL, wbits=16 + zlib.MAX_WBITS)
    yield from map(compressor.compress, chunks)
    yield compressor.flush()


def parse_layer_lists(lines: Iterable[str]) -> list[list[Layer]]:
    """Parse the output of `images.sh layers`. Raises LookupError, TypeError or ValueError if it is malformed."""
    return [
        [*map(Layer.from_descriptor, item["layers"])] if isinstance(item, dict) else [*map(Layer, item or ())]
        for item in map(json.loads, lines)
    ]


def shared_layers(layers: Sequence[str], images: Iterable[Sequence[Layer]]) -> Sequence[Layer]:
    """Return those of these layers, starting at the base, that already exist on a host that has these images.

    Docker identifies a layer together with all layers below it, so only a common prefix counts.
    """
    prefixes = (
        [layer for layer, _ in takewhile(lambda pair: pair[0].content == pair[1], zip(image, layers, strict=False))]
        for image in images
    )
    return max(prefixes, key=len, default=[])


def describe_blob(content: str, file: Path) -> tuple[Layer, Path]:
    """Return an entry of `ImageArchive.blobs` for the layer whose uncompressed digest is `content`."""
    with file.open("rb") as reader:
        media_type = f"application/vnd.oci.image.layer.v1.tar{_compression(reader)}"
        return Layer(content, _digest(reader), file.stat().st_size, media_type), file


def _require_blobs(tar: tarfile.TarFile, skip: int) -> None:
    """Raise ValueError if a file in the manifest is missing from the archive. The first `skip` layers may be missing."""
    names = set(tar.getnames())
    for item in json.loads(_read_member(tar, "manifest.json")):
        if not names.issuperset((item["Config"], *item["Layers"][skip:])):
            raise ValueError(
                "it is incomplete, because Docker's containerd store did not download a layer that another image has "
                "(moby/moby#49473); upgrade Docker there, or remove the images with that base and build again"
            )


def _read_manifest(tar: tarfile.TarFile, image: Image) -> tuple[bytes, list[str]]:
    """Return the image's configuration and the names of its layers' files."""
    for item in json.loads(_read_member(tar, "manifest.json")):
        config = _read_member(tar, item["Config"])
        if tuple(json.loads(config)["rootfs"]["diff_ids"]) == image.layers:
            return config, item["Layers"]
    raise ValueError("the image's layers are missing")


def _compress(reader: IO[bytes]) -> Iterator[bytes]:
    """Return the chunks of a layer's blob. The containerd store has already compressed it."""
    chunks = iter(partial(reader.read, _CHUNK_SIZE), b"")
    return chunks if _compression(reader) else gzip_chunks(chunks)


def _compression(reader: IO[bytes]) -> str:
    start = reader.read(3)
    reader.seek(0)
    return _COMPRESSIONS.get(start, "")


def _digest(reader: io.BufferedIOBase | IO[bytes]) -> str:
    digest = hashlib.sha256()
    with reader:
        while chunk := reader.read(_CHUNK_SIZE):
            digest.update(chunk)
    return f"sha256:{digest.hexdigest()}"


def _descriptor(media_type: str, content: bytes) -> dict[str, Any]:
    return {"mediaType": media_type, "digest": _digest(io.BytesIO(content)), "size": len(content)}


def _blob_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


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
