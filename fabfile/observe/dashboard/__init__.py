"""A live web dashboard, served on the operator's machine."""
