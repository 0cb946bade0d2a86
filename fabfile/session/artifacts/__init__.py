"""Fetch, build and cache the binaries, images and source archives that a deploy uploads."""
