"""The version of Nexus Ops."""

VERSION = "0.3.0"
