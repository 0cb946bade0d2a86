"""Monitor the certificates that the load balancers serve."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ..common.consul import Consul, ConsulError
from ..common.runtime import Thread, sleep, wall_time
from ..protocol import keys
from ..protocol.routes import RouteTable
from . import sender
from .x509 import NO_CERTIFICATE

CHECK_INTERVAL = 3600.0  # seconds
PROBLEM_CHECK_INTERVAL = 300.0  # seconds; used while there is a problem, so that its alert resolves soon after the fix
RETRY_DELAY = 60.0  # seconds after a failed Consul request
MAX_DOMAINS = 200


class Certificate(NamedTuple):
    """The validity period of a certificate.

    Attributes:
        not_before: Unix time.
        not_after: Unix time.
        custom: Whether the operator supplied the certificate, in which case Caddy does not renew it.
    """

    not_before: int
    not_after: int
    custom: bool = False

    @property
    def is_missing(self) -> bool:
        return (self.not_before, self.not_after) == NO_CERTIFICATE


# Maps "HOST DOMAIN" to the certificate served there, or to None if that load balancer has never responded.
# The whole value is None until the first check has run.
ServedCertificates = Mapping[str, Certificate | None] | None


class CertificateMonitor(Thread):
    """A thread that periodically fetches the certificate of each domain from each load balancer.

    Attributes:
        certificates: The result of the last successful probe of each domain and load balancer.
    """

    def __init__(self, consul: Consul, settings: Mapping[str, Any], program: Sequence[str]) -> None:
        super().__init__(name="certificates", daemon=True)
        self._consul, self._program = consul.clone(), program
        self._balancers: Mapping[str, str] = settings["balancers"]  # name -> address
        self._warning: float = settings.get("rules", {}).get("certificate", 0.0)
        self.certificates: ServedCertificates = None if self._balancers else {}

    def run(self) -> None:
        while self._balancers:
            try:
                routes = self._consul.read(keys.ROUTES)
            except ConsulError:
                sleep(RETRY_DELAY)
                continue
            jobs = {
                f"{host} {domain}": {"address": address, "port": 443, "domain": domain, "own": custom}
                for domain, custom in sorted(tls_domains(routes).items())[:MAX_DOMAINS]
                for host, address in self._balancers.items()
            }
            self.check(jobs)
            sleep(next_check_delay(self.certificates, self._warning, wall_time()))

    def check(self, jobs: Mapping[str, Mapping[str, Any]]) -> None:
        """Run the probes and update `certificates`. A failed probe leaves the previous result in place.

        Args:
            jobs: For each "HOST DOMAIN", a job for `x509.probe_validity` in which "own" marks a custom certificate.
        """
        results = sender.run(self._program, "certificate", jobs) if jobs else {}
        times = {endpoint: result.split() for endpoint, result in results.items() if not sender.parse_error(result)}
        known = {endpoint: (self.certificates or {}).get(endpoint) for endpoint in jobs}
        for endpoint, (not_before, not_after) in times.items():
            known[endpoint] = Certificate(int(not_before), int(not_after), bool(jobs[endpoint].get("own")))
        self.certificates = known


def next_check_delay(certificates: ServedCertificates, warning: float, now: float) -> float:
    """Return the seconds until the next check. `warning` is how many seconds before expiry the alert fires."""
    served = filter(None, (certificates or {}).values())
    return (
        PROBLEM_CHECK_INTERVAL
        if any(
            certificate.is_missing or (certificate.custom and certificate.not_after - now < warning)
            for certificate in served
        )
        else CHECK_INTERVAL
    )


def tls_domains(routes: RouteTable | None) -> dict[str, bool]:
    """Return each domain that needs a certificate, and whether it has a custom one."""
    domains: dict[str, bool] = {}
    for route in routes.routes if routes else ():
        for name in route.domains:
            domains[name] = domains.get(name) or bool(route.custom_certificate)
    return {name: custom for name, custom in domains.items() if name not in ("", "*")}
