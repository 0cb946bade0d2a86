"""A registry on each worker whose tags can move. Its images are one base image, plus a layer with given files."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from tests.e2e.support.lab import Lab

ADDRESS = "127.0.0.1:5001"
_DIRECTORY = "/var/tmp/moving-registry"
# The directory has an unpacked `docker save`, and `REPOSITORY:TAG.json` for each tag. All nodes serve the same bytes.
_SERVER = """
import gzip, hashlib, http.server, io, json, pathlib, tarfile
KIND = "application/vnd.docker."
blobs = {}
def blob(data, kind):
    digest = "sha256:" + hashlib.sha256(data).hexdigest()
    blobs[digest] = data
    return {"mediaType": KIND + kind, "size": len(data), "digest": digest}
[saved] = json.loads(pathlib.Path("manifest.json").read_text())
layers = (pathlib.Path(name).read_bytes() for name in saved["Layers"])  # the containerd store saves them compressed
base = [blob(gzip.decompress(data) if data[0] == 31 else data, "image.rootfs.diff.tar") for data in layers]
def manifest(files):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for path, text in files.items():
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size, entry.mode = len(text), 0o755
            tar.addfile(entry, io.BytesIO(text.encode()))
    layer = blob(buffer.getvalue(), "image.rootfs.diff.tar")
    image = json.loads(pathlib.Path(saved["Config"]).read_text())
    image["rootfs"]["diff_ids"].append(layer["digest"])
    image["history"].append({})
    config = blob(json.dumps(image).encode(), "container.image.v1+json")
    body = {"schemaVersion": 2, "mediaType": KIND + "distribution.manifest.v2+json", "config": config}
    return blob(json.dumps({**body, "layers": [*base, layer]}).encode(), "")["digest"]
class Handler(http.server.BaseHTTPRequestHandler):
    def handle(self):
        if self.rfile.peek(1)[:1] != bytes([22]):
            return super().handle()
        self.wfile.write(b"HTTP/1.0 400 Bad Request" + bytes([13, 10] * 2))  # to a TLS handshake; Docker then tries HTTP
    def do_GET(self):
        repository, kind, name = (self.path.split("/")[2:] + ["", ""])[:3]
        if kind == "manifests" and name not in blobs:
            name = manifest(json.loads(pathlib.Path(f"{repository}:{name}.json").read_text()))
        data = blobs.get(name, b"{}")
        self.send_response(200)
        self.send_header("Content-Type", KIND + "distribution.manifest.v2+json")
        self.send_header("Docker-Content-Digest", name)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(data)
    do_HEAD = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 5001), Handler).serve_forever()
"""


@dataclass(frozen=True)
class MovingRegistry:
    lab: Lab
    hosts: Sequence[str]

    def push(self, tag: str, files: Mapping[str, str]) -> str:
        """Point `REPOSITORY:TAG` to the base image with these executable files, by path. Returns its full name."""
        # A server knows a digest only once it has served the tag.
        request = f"curl -sf http://{ADDRESS}/v2/{tag.replace(':', '/manifests/')}"
        for host in self.hosts:
            self.lab.run(host, f"cat >{_DIRECTORY}/{tag}.json && {request}", stdin=json.dumps(files))
        return f"{ADDRESS}/{tag}"


@contextmanager
def moving_registry(lab: Lab, hosts: Sequence[str], base: str) -> Iterator[MovingRegistry]:
    """Run the registry on these hosts, which must have the image `base`."""
    try:
        for host in hosts:
            lab.run(host, f"mkdir {_DIRECTORY} && cd {_DIRECTORY} && docker save {base} | tar x")
            lab.run(host, f"cat >{_DIRECTORY}/server.py", stdin=_SERVER)
            lab.run(host, f"systemd-run --collect --unit=moving-registry -p WorkingDirectory={_DIRECTORY} python3 server.py")
        for host in hosts:
            lab.eventually(host, f"curl -sf -m 5 http://{ADDRESS}/v2/")
        yield MovingRegistry(lab, hosts)
    finally:
        for host in hosts:
            lab.run(host, f"systemctl stop moving-registry; rm -rf {_DIRECTORY}")
