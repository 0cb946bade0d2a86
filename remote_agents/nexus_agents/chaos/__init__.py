"""The part of the `bad-release` drill that runs on a manager."""
