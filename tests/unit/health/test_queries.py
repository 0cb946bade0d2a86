"""Interpretation of Consul's member and catalog lists."""

from __future__ import annotations

from fabfile.health.queries import count_unmanaged_services, find_node_id_conflicts


def test_node_id_that_differs_from_catalog_is_a_conflict() -> None:
    """m2 is listed as Consul 1.8.7 lists a manager that lost its data directory."""
    members = [
        {"Name": "m1", "Status": 1, "Tags": {"id": "id-1", "role": "consul"}},
        {"Name": "m2", "Status": 1, "Tags": {"id": "new", "role": "consul"}},
        {"Name": "w1", "Status": 4, "Tags": {}},
        {"Name": "w2", "Status": 1, "Tags": {"id": "not in the catalog yet"}},
    ]
    nodes = [
        {"Node": "m1", "ID": "id-1"},
        {"Node": "m2", "ID": "old"},
        {"Node": "w1", "ID": "id-3"},
        {"Node": "external database", "ID": ""},
    ]
    assert find_node_id_conflicts(members, nodes) == {"m2": ("new", "old")}


def test_unmanaged_service_on_failed_host_is_not_passing() -> None:
    checks = [
        {"Node": "nexus.instances", "CheckID": "c", "ServiceID": "web@w1", "ServiceName": "web", "Status": "passing"},
        {"Node": "w1", "CheckID": "serfHealth", "ServiceID": "", "ServiceName": "", "Status": "passing"},
        {"Node": "w2", "CheckID": "serfHealth", "ServiceID": "", "ServiceName": "", "Status": "critical"},
        *({"Node": h, "CheckID": "db", "ServiceID": "db", "ServiceName": "db", "Status": "passing"} for h in ("w1", "w2")),
    ]
    assert count_unmanaged_services(checks) == {"db": (1, 2)}
