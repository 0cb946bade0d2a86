"""Deploy what `init` writes, without edits or a domain, and request the URL that the deploy prints."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.baseline import Baseline
from tests.e2e.support.new_user import BALANCER, BALANCER_ADDRESS, NewUser, new_user

URL = f"http://{BALANCER_ADDRESS}"
FIRST_HOST = f"root@{BALANCER_ADDRESS}"
APP = """\
import json, os
from wsgiref.simple_server import make_server

def app(environ, respond):
    respond("200 OK", [])
    return [json.dumps({"files": os.listdir(), "token": os.getenv("API_TOKEN"), "uid": os.getuid()}).encode()]

if __name__ == "__main__":
    make_server("", int(os.environ["PORT"]), app).serve_forever()
"""
DOCKERFILE = 'FROM python:3.13-slim\nWORKDIR /app\nCOPY . .\nEXPOSE 3000\nCMD ["python", "app.py"]\n'
PRIVATE = {".nexus", ".env", "hosts.yml"}


@pytest.fixture
def user(baseline: Baseline, tmp_path: Path) -> Iterator[NewUser]:
    with new_user(baseline.new_nodes(), tmp_path) as created:
        created.run("git init -q shop && cd shop")
        yield created


def get(path: str = "/") -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(URL + path, timeout=30) as response:
        return str(response.read().decode())


def serve(user: NewUser, files: dict[str, str], hosts: str = FIRST_HOST) -> str:
    """Add the files, generate services.yml again, deploy it, and return the home page."""
    (user.directory / "services.yml").unlink(missing_ok=True)
    for name, text in files.items():
        (user.directory / name).write_text(text)
    assert URL in user.run(f"nexus init {hosts} && cat hosts.yml services.yml")
    output = user.run("nexus deploy")
    assert URL in output
    assert "looks like a secret" not in output
    assert not [
        name for name in user.run("git ls-files -o --exclude-standard").split() if name.startswith((".nexus/", ".env"))
    ]
    return get()


def test_projects_without_images_on_three_hosts(user: NewUser) -> None:
    assert "Hello" in serve(user, {}, f"{FIRST_HOST} root@127.0.7.4 ops@127.0.7.5:22")

    assert serve(user, {"index.html": "static"}) == "static"
    with pytest.raises(OSError, match="404"):
        get("/hosts.yml")

    page = json.loads(serve(user, {"Procfile": "web: python app.py", "app.py": APP, ".env": "API_TOKEN=correct-horse"}))
    assert page["token"] is None
    assert not PRIVATE & set(page["files"])

    code, output = user.attempt(f"mkdir ../second && cd ../second && nexus init {FIRST_HOST}")
    assert (code, list(user.directory.iterdir())) == (1, [])
    assert "cluster shop" in output


def test_projects_with_images_on_a_host_without_docker_or_nftables(user: NewUser) -> None:
    user.lab.run(BALANCER, "dpkg --remove docker.io nftables")
    compose = "services: {web: {build: ., ports: ['80:80'], environment: {API_TOKEN: pa$$word}}}"
    page = json.loads(
        serve(user, {"compose.yml": compose, "Dockerfile": DOCKERFILE, "app.py": APP, ".dockerignore": ".git"})
    )
    assert page["token"] == "pa$word"
    assert not PRIVATE & set(page["files"])

    user.run("rm compose.yml")
    assert json.loads(serve(user, {}))["token"] is None

    user.run("rm Dockerfile")
    procfile = "web: gunicorn --bind 0.0.0.0:$PORT app:app\nrelease: python -m compileall app.py\n"
    assert json.loads(serve(user, {"Procfile": procfile, "requirements.txt": "gunicorn\n"}))["uid"] != 0
