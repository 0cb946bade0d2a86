"""Fetch the images, sources and files that a host lacks."""
