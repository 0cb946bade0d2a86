"""Test the permissions of a host's drift check token against a real Consul with ACLs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fabfile.consul_client.acl_policies import token_rules
from fabfile.health.services import parse_services_health
from nexus_agents.common.consul import Consul, ConsulError
from nexus_agents.protocol import keys
from tests.support.consul.real_api import real_consul

ACL = {"enabled": True, "default_policy": "allow"}
DENY_OTHER_KEYS = {"key_prefix": {"": {"policy": "deny"}}}  # emulates a default policy of deny


def test_host_can_write_only_its_own_drift_report(tmp_path: Path) -> None:
    """`status` must be able to parse the report."""
    with real_consul(tmp_path, acl=ACL) as consul:
        management = consul.call("PUT", "/v1/acl/bootstrap")[2]["SecretID"]
        policy = {"Name": "check", "Rules": json.dumps({**token_rules("check/w1", ["m1"]), **DENY_OTHER_KEYS})}
        assert consul.call("PUT", f"/v1/acl/policy?token={management}", policy)[0] == 200
        token = consul.call("PUT", f"/v1/acl/token?token={management}", {"Policies": [{"Name": "check"}]})[2]["SecretID"]
        client = Consul(token, f"127.0.0.1:{consul.port}", 60)
        report = {"at": 1000.5, "differences": ["/x was edited"]}
        assert client.put(f"/v1/kv/{keys.drift_report_key('w1')}", report) is True
        for other in (keys.drift_report_key("w10"), keys.drift_report_key("m1"), keys.PRIMARY_LOCK):
            with pytest.raises(ConsulError, match="403"):
                client.put(f"/v1/kv/{other}", {})
        entries = consul.call("GET", f"/v1/kv/{keys.ROOT}?recurse&token={management}")[2]
        [(host, check)] = parse_services_health(entries, ()).drift_reports.items()
        assert (host, check.at, check.differences) == ("w1", 1000.5, ("/x was edited",))
