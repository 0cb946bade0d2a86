"""Copy the output of `docker save` from stdin to stdout, without the files of its first layers. Argument: their number."""

from __future__ import annotations

import json
import posixpath
import shutil
import sys
import tarfile
import tempfile

with tempfile.TemporaryFile(dir="/var/tmp") as file:  # the list of layers comes last
    shutil.copyfileobj(sys.stdin.buffer, file)
    file.seek(0)
    with tarfile.open(fileobj=file) as saved, tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as output:
        layers, skip = json.load(saved.extractfile("manifest.json") or file)[0]["Layers"], int(sys.argv[1])
        # Docker before version 25 writes a duplicate layer as a symbolic link.
        targets = (f"{posixpath.dirname(name)}/{saved.getmember(name).linkname}" for name in layers[skip:])
        omitted = {*layers[:skip]} - {*layers[skip:], *map(posixpath.normpath, targets)}
        for member in saved:
            if member.name not in omitted:
                output.addfile(member, saved.extractfile(member) if member.isreg() else None)
