"""Print `docker save IMAGE` as gzip data, without the files of the image's first layers. Arguments: IMAGE NUMBER."""

from __future__ import annotations

import gzip
import json
import posixpath
import shutil
import subprocess
import sys
import tarfile
import tempfile
from typing import IO


def copy_upper_layers(reader: IO[bytes], writer: gzip.GzipFile, skip: int) -> None:
    with tempfile.TemporaryFile(dir="/var/tmp") as file:  # the list of layers comes last
        shutil.copyfileobj(reader, file)
        file.seek(0)
        with tarfile.open(fileobj=file) as saved, tarfile.open(fileobj=writer, mode="w|") as output:
            layers = json.load(saved.extractfile("manifest.json") or file)[0]["Layers"]
            # Docker before version 25 writes a duplicate layer as a symbolic link.
            targets = (f"{posixpath.dirname(name)}/{saved.getmember(name).linkname}" for name in layers[skip:])
            omitted = {*layers[:skip]} - {*layers[skip:], *map(posixpath.normpath, targets)}
            for member in saved:
                if member.name not in omitted:
                    output.addfile(member, saved.extractfile(member) if member.isreg() else None)


def main(image: str, skip: int) -> int | str:
    """Return the exit code, or an error message."""
    with subprocess.Popen(["docker", "save", "--", image], stdout=subprocess.PIPE) as save:
        assert save.stdout is not None  # noqa: S101
        try:
            with gzip.GzipFile(fileobj=sys.stdout.buffer, mode="wb", compresslevel=1) as writer:
                copy_upper_layers(save.stdout, writer, skip) if skip else shutil.copyfileobj(save.stdout, writer)
        except OSError as error:
            return f"cannot write the image to /var/tmp: {error.strerror}"
        except tarfile.TarError as error:
            return save.wait() or str(error)  # if Docker failed, it has printed the cause
    return save.returncode


sys.exit(main(sys.argv[1], int(sys.argv[2])))
