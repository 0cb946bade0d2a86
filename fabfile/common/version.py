"""The version of Nexus Ops."""

VERSION = "0.4.0"
