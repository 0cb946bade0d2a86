"""A web application that reports which host and architecture served each request."""

import os
import platform

from flask import Flask

app = Flask(__name__)


@app.get("/")
def index():
    return f"Served by {os.environ['NEXUS_HOST']} ({platform.machine()})\n"
