"""The version of Nexus Ops."""

VERSION = "0.8.0"
PREVIOUS_VERSION = (0, 7)  # the oldest major and minor version whose clusters this version manages and upgrades
