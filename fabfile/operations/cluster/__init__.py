"""Cluster-wide operations: snapshots, secret rotation, upgrades and access to Consul."""
