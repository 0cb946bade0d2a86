"""The operator's commands report vulnerable versions."""

from __future__ import annotations

from tests.e2e.support.lab import Lab


def test_plan_and_doctor_name_the_vulnerability(lab: Lab) -> None:
    vulnerable = lab.run("m1", "consul version").split()[1].lstrip("v") == "1.8.7"
    assert ("CVE-2021-37219" in lab.inv("plan").stderr) == vulnerable
    assert ("CVE-2021-37219" in lab.inv("doctor", "--json").stdout) == vulnerable
