"""Diagnose problems in the cluster and fix the safe ones."""
