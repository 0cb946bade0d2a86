"""A web application that counts its visitors, and reports which host and architecture served each request."""

import os
import platform

import psycopg
from flask import Flask

app = Flask(__name__)


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"], connect_timeout=5)


@app.cli.command()
def migrate():
    with connect() as database:
        database.execute("CREATE TABLE IF NOT EXISTS visits (id bigserial PRIMARY KEY)")


@app.get("/health")
def health():
    return "ok\n"


@app.get("/")
def index():
    with connect() as database:
        [visitor] = database.execute("INSERT INTO visits DEFAULT VALUES RETURNING id").fetchone()
    return f"Visitor {visitor}, served by {os.environ['NEXUS_HOST']} ({platform.machine()})\n"
