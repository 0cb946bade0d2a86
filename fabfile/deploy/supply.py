"""Give the hosts what they need to run services: Docker, secrets and files, images and sources."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from nexus_agents.protocol.spec import ServiceSpec

from ..config.model.cluster import Host
from ..config.model.network import host_address
from ..config.model.secrets import Secrets
from ..config.model.service import Published
from ..session.context import Session
from ..session.facts.model import Facts
from ..session.facts.service_files import app_of_path
from ..session.network.packages import install_on_host, require_available
from ..session.ssh.remote import Remote
from .delivery.file_plan import plan_service_files
from .delivery.images import retry_pulls
from .delivery.planner import plan_delivery
from .delivery.progress import ProgressListener, run_with_progress
from .delivery.service_files import install_service_files
from .delivery.transfer import deliver
from .delivery.variants import Variants
from .plan import checks
from .plan.model import Supply


def plan_published_supply(
    session: Session,
    hosts: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published | None,
    secrets: Secrets,
    except_app: str | None = None,
) -> Supply:
    """Plan how `hosts` get the running and rollback versions of all applications. Nothing is built or changed.

    Args:
        facts: Those of all reachable hosts, each of which may provide an image or a source.
        except_app: An application whose own flow follows, and supplies the hosts.

    Raises:
        InputError: A host needs Docker, but it cannot be installed there.
    """
    if published is None:
        return Supply()
    others = replace(published, services={n: spec for n, spec in published.services.items() if spec.app != except_app})
    docker_installs = plan_docker_installs(session, others.services.values(), hosts, facts)
    files = plan_service_files(session.cluster, {host.name: facts[host.name] for host in hosts}, others, secrets)
    present = {name: frozenset(p for p in paths if app_of_path(p) != except_app) for name, paths in files.present.items()}
    return Supply(
        docker_installs=docker_installs,
        files=replace(files, present=present),
        artifacts=plan_delivery(session, [host.name for host in hosts], facts, others),
    )


def plan_docker_installs(
    session: Session, specs: Iterable[ServiceSpec], hosts: Collection[Host], facts: Mapping[str, Facts]
) -> tuple[str, ...]:
    """Return the hosts that need Docker or a part of it. Raises InputError if one cannot install it."""
    names = checks.hosts_without_engine(specs, hosts, facts)
    checks.check_docker_installable(names, facts)
    require_available(session, dict.fromkeys(names, ("docker",)))
    return names


def supply_hosts(
    session: Session,
    supply: Supply,
    secrets: Secrets,
    progress: ProgressListener,
    installed: Collection[str] = (),
) -> Variants:
    """Install and upload what is planned. A published version that cannot be copied is only reported.

    Args:
        installed: The hosts that have already got their packages, together with those of the cluster network.

    Returns:
        The result of `deliver`.

    Raises:
        NexusError: A host or a build failed. The other hosts keep what they have received.
    """
    install_packages(session, {host: names for host, names in supply.packages.items() if host not in installed}, progress)
    install_service_files(session, supply.files, secrets, progress)
    retry_pulls(session, supply.artifacts.pull_retries)  # after the logins are installed
    addresses = {name: host_address(session.cluster.network, peer.subnet) for name, peer in secrets.mesh.items()}
    return deliver(session, supply.artifacts, addresses, progress)


def install_packages(session: Session, packages: Mapping[str, Sequence[str]], progress: ProgressListener) -> None:
    """Install packages, by host name, and record them for `destroy`. Raises MultipleErrors if any host fails."""

    def work(remote: Remote) -> str:
        names = packages[remote.host.name]
        install_on_host(remote, names)
        return f"has {' '.join(names)}"

    if packages:
        progress.wave("packages", list(packages))
        run_with_progress([session[name] for name in packages], work, progress)
