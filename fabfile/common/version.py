"""The version of Nexus Ops."""

VERSION = "0.6.0"
PREVIOUS_RELEASE = (0, 5)  # the oldest major and minor version whose clusters this one manages and upgrades
