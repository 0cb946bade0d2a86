"""Deploy each project in examples/ to a new host with the commands of its README, then use it."""

from __future__ import annotations

import html
import json
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from fabfile.lab.compose import CLOUD_NODES, SPARE
from tests.e2e.support.backups import s3_server
from tests.e2e.support.base_images import POSTGRES, REDIS
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import ROOT, eventually
from tests.e2e.support.new_user import BALANCER, BALANCER_ADDRESS, DOMAIN, NewUser, new_user
from tests.e2e.support.postgres_image import provide_substitute
from tests.e2e.support.public_dns import ZONE, dns_server
from tests.support.walkthrough import Command, read_steps

SECOND_MIGRATION = """\
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("guestbook", "0001_initial")]
    operations = [migrations.RunSQL("UPDATE guestbook_entry SET message = upper(message)")]
"""


@pytest.fixture
def user(baseline: Baseline, tmp_path: Path) -> Iterator[NewUser]:
    with new_user(baseline.new_nodes(), tmp_path, HOST=BALANCER_ADDRESS) as created:
        yield created


def follow_readme(user: NewUser, example: str, edits: Iterable[tuple[str, str]] = ()) -> None:
    """Copy an example, replace each old text of `edits` with the new one in its YAML files, and run its commands."""
    user.directory = shutil.copytree(ROOT / "examples" / example, user.home / example)
    for old, new in edits:
        for file in user.directory.glob("*.yml"):
            file.write_text(file.read_text().replace(old, new))
    for step in read_steps((user.directory / "README.md").read_text()):
        assert isinstance(step, Command)
        user.follow(step)


def curl(user: NewUser, path: str, options: str = "--fail") -> str:
    return user.run(f"curl -sS -b ~/cookies -c ~/cookies {options} https://$DOMAIN{path}")


def sign_guestbook(user: NewUser, message: str) -> None:
    """Submit the form like a browser. Django accepts the Origin only if it knows that the request used HTTPS."""
    [token] = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', curl(user, "/"))
    form = f'-H "Origin: https://$DOMAIN" -d csrfmiddlewaretoken={token} -d message={message}'
    assert message in curl(user, "/", f"--fail --location {form}")


def test_static_site_is_served_and_updated(user: NewUser) -> None:
    follow_readme(user, "static-site")
    assert "It works" in curl(user, "/")
    assert "content-type: text/css" in curl(user, "/style.css", "--head").lower()
    missing = curl(user, "/services.yml", "--write-out '%{http_code}'")
    assert "Return to the home page" in missing
    assert missing.endswith("404")

    (user.directory / "public/index.html").write_text("Second version")
    user.run("nexus deploy")
    eventually(lambda: curl(user, "/") == "Second version")  # the load balancer switches asynchronously


def test_django_stores_migrates_and_restores_its_data(user: NewUser) -> None:
    user.provide_image(POSTGRES)
    follow_readme(user, "django-postgres")
    user.run("nexus service.exec web -- python manage.py makemigrations --check")
    [stylesheet] = re.findall(r'href="(/static/[^"]+)"', curl(user, "/"))
    assert "color-scheme" in curl(user, stylesheet)

    sign_guestbook(user, "earlier")
    user.run("nexus volume.backup pgdata ../signed.backup")
    sign_guestbook(user, "later")
    user.run("nexus volume.restore pgdata ../signed.backup")

    (user.directory / "guestbook/migrations/0002_upper.py").write_text(SECOND_MIGRATION)
    (user.directory / "guestbook/static/guestbook/style.css").write_text("body { margin: 0 }")
    user.run("nexus deploy")
    page = curl(user, "/")
    assert re.findall(r"<p>(\w+) <small>", page) == ["EARLIER"]
    assert stylesheet not in page
    assert "color-scheme" in curl(user, stylesheet), "an open page still needs the previous version's files"


def test_uploads_in_s3_outlive_the_instances(user: NewUser) -> None:
    def containers() -> set[str]:
        return set(user.lab.run(BALANCER, "docker ps --quiet --filter name=nexus-svc-web").split())

    with s3_server() as s3:
        endpoint, _, bucket = s3.url.rpartition("/")
        user.variables |= {"S3_KEY_ID": s3.access_key, "S3_SECRET": s3.secret_key, "PASSWORD": "correct-horse"}
        follow_readme(user, "django-uploads", [("https://s3.example.org", endpoint), ("my-uploads", bucket)])
        assert curl(user, "/", "--write-out '%{http_code}'").endswith("401")
        login = '--fail --user "admin:$PASSWORD"'
        (user.home / "photo.png").write_bytes(bytes(range(256)) * 4096)
        [token] = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', curl(user, "/", login))
        curl(user, "/", f'{login} -H "Origin: https://$DOMAIN" -F csrfmiddlewaretoken={token} -F "file=@$HOME/photo.png"')

        before = containers()
        assert len(before) == 2
        assert "would lose" not in user.run("nexus service.restart web")
        eventually(lambda: containers().isdisjoint(before))

        curl(user, "/", f"{login} --output ~/page")  # the terminal would wrap the long link
        [link] = re.findall(r'href="([^"]+)"', (user.home / "page").read_text())
        user.run(f"curl -sS --fail '{html.unescape(link)}' | cmp - ~/photo.png")


def test_compose_stack_processes_its_queue_and_keeps_its_data(user: NewUser) -> None:
    user.provide_image(REDIS)
    follow_readme(user, "compose-stack")
    counts = {"to": 2, "be": 2, "or": 1, "not": 1}
    eventually(lambda: json.loads(curl(user, "/")) == counts)

    user.run("nexus service.restart redis")
    eventually(lambda: json.loads(curl(user, "/")) == counts)
    curl(user, "/", "--fail -d text=again")
    eventually(lambda: json.loads(curl(user, "/")) == {**counts, "again": 1})


def test_three_clouds_publishes_every_host_and_serves_beside_the_leader(baseline: Baseline, tmp_path: Path) -> None:
    nodes = {node.name: node for node in CLOUD_NODES}
    hosts = [nodes[name] for name in ("m2", "lb1", "m3")]  # one per cloud; the first has Oracle's rules
    lab = baseline.new_nodes(clouds=True)
    with new_user(lab, tmp_path) as user, dns_server(lab, nodes[SPARE].cluster) as dns:
        (user.home / "dns.key").write_text(dns.key)
        edits = [(f"203.0.113.{number}", host.ssh) for number, host in enumerate(hosts, 1)]
        edits += [("ubuntu", "root"), ("ns1.example.org", dns.address), ("example.org", ZONE)]
        for host in hosts:
            provide_substitute(user.docker, host.name)
        follow_readme(user, "three-clouds", edits)

        eventually(lambda: dns.lookup(DOMAIN) == {host.cluster for host in hosts})
        user.attempt("nexus service.list --name db --json >~/db.json 2>/dev/null")
        database = next(entry for entry in json.loads((user.home / "db.json").read_text()) if entry["name"] == "db")[
            "database"
        ]
        [leader] = (member["host"] for member in database["members"] if member["name"] == database["leader"])
        eventually(lambda: re.findall(r"served by (\w+)", curl(user, "/'?[1-10]'")) == [leader] * 10)
