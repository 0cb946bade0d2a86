"""The version of Nexus Ops."""

VERSION = "0.5.0.dev0"
