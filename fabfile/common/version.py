"""The version of Nexus Ops."""

VERSION = "0.7.0"
PREVIOUS_RELEASE = (0, 6)  # the oldest major and minor version whose clusters this release manages and upgrades
