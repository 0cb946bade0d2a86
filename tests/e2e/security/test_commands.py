"""The operator's commands: injection through their arguments, and reports of vulnerable versions."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.lab import Lab

MALICIOUS_ARGS = {
    "hosts with a semicolon": ("plan", "--hosts", "; touch MARK"),
    "hosts with a substitution": ("plan", "--hosts", "$(touch MARK)"),
    "hosts with a newline": ("plan", "--hosts", "w1\ntouch MARK"),
    "hosts as an ssh option": ("deploy", "--yes", "--hosts", "-oProxyCommand=touch MARK"),
    "address as an ssh option": ("add-worker", "-oProxyCommand=touch MARK", "--yes"),
    "address with a substitution": ("add-worker", "$(touch MARK)", "--yes"),
    "name with path traversal": ("add-worker", "127.0.7.7", "--yes", "--name", "../../etc"),
    "name with backticks": ("add-worker", "127.0.7.7", "--yes", "--name", "`touch MARK`"),
    "user with a semicolon": ("add-worker", "127.0.7.7", "--yes", "--user", "; touch MARK"),
    "user as an ssh option": ("add-worker", "127.0.7.7", "--yes", "--user", "-oProxyCommand=touch MARK"),
    "gateway as an ssh option": ("add-worker", "127.0.7.7", "--yes", "--gateway", "-oProxyCommand=touch MARK"),
    "gateway with a substitution": ("add-worker", "127.0.7.7", "--yes", "--gateway", "$(touch MARK)@x"),
    "fingerprint with a newline": ("add-worker", "127.0.7.7", "--yes", "--fingerprint", "SHA256:x\ntouch MARK"),
    "inventory with a newline": ("plan", "--inventory", "a\ntouch MARK"),
    "inventory with a substitution": ("plan", "--inventory", "$(touch MARK)"),
}


def test_malicious_argument_is_rejected(lab: Lab, tmp_path: Path) -> None:
    """The command exits with 1 and an error, runs nothing, and leaves hosts.yml and known_hosts unchanged."""
    marker, directory = tmp_path / "mark", lab.inventory.parent

    def project() -> object:
        return lab.inventory.read_bytes(), (directory / "known_hosts").read_bytes(), sorted(directory.iterdir())

    before = project()
    for case, arguments in MALICIOUS_ARGS.items():
        result = lab.inv(*(argument.replace("MARK", str(marker)) for argument in arguments))
        assert result.returncode == 1, (case, result.stdout + result.stderr)
        assert result.stderr.strip(), case
        assert "Traceback" not in result.stderr, case
        assert not marker.exists(), case
        assert project() == before, case


def test_plan_and_doctor_name_the_vulnerability(lab: Lab) -> None:
    vulnerable = lab.run("m1", "consul version").split()[1].lstrip("v") == "1.8.7"
    assert ("CVE-2021-37219" in lab.inv("plan").stderr) == vulnerable
    assert ("CVE-2021-37219" in lab.inv("doctor", "--json").stdout) == vulnerable
