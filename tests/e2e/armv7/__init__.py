"""End-to-end tests of an emulated armv7 host."""
