"""Store, install and prune the secrets, project files, registry logins and certificates of services.

None of these steps needs the cluster lock. They change only the files of the plan's application, whose lock the caller
holds. A plan for all applications needs a lock that excludes all their deploys.
"""

from __future__ import annotations

import base64

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import NewFiles, OldFiles
from nexus_agents.protocol.service_files import file_digest

from ...common.errors import HostError
from ...common.formatting import pluralize
from ...config.model.secrets import Secrets
from ...config.model.service import Published
from ...session.consul_client.kv import KvStore
from ...session.consul_client.service_files import delete_other_files, read_files, store_files
from ...session.context import Session
from ...session.facts.service_files import app_of_path
from ...session.ssh.fleet import for_each_host
from ...session.ssh.host_call import call
from ...session.ssh.remote import Remote
from .file_plan import ServiceFilesPlan, list_needed_files
from .progress import ProgressListener, run_with_progress


def store_service_files(store: KvStore, plan: ServiceFilesPlan, secrets: Secrets) -> None:
    """Store the files of the desired versions in Consul. Call it before publishing them. Raises HostError."""
    store_files(store, plan.desired, secrets)


def install_service_files(session: Session, plan: ServiceFilesPlan, secrets: Secrets, progress: ProgressListener) -> None:
    """Install the missing files, in one round trip per host. Those that services.yml does not describe come from Consul.

    A file that Consul does not have is reported and skipped, so that one application does not block the others.

    Raises:
        HostError: Consul cannot be read.
        MultipleErrors: Some hosts failed.
    """
    store_files(session.store, plan.logins, secrets)  # first, or a host's agent would restore the previous login
    if not plan.has_work:
        return
    files = {file.path: file for lacking in plan.missing.values() for file in lacking}
    contents = {**plan.desired, **plan.logins}
    stored = read_files(session.store, sorted(files.keys() - contents.keys()), secrets)
    contents |= {path: content for path, content in stored.items() if file_digest(content) == files[path].digest}

    def install(remote: Remote) -> str:
        found = [file for file in plan.missing[remote.host.name] if file.path in contents]
        request = NewFiles([(f.path, f.mode, f.group, base64.b64encode(contents[f.path]).decode()) for f in found])
        call(remote, calls.INSTALL_FILES, request)
        return f"installed {pluralize(len(found), 'file')}"

    progress.wave("secrets and files", list(plan.missing))
    for path in sorted(files.keys() - contents.keys()):
        hint = f"deploy the application {app_of_path(path)} again"
        progress.notice("services", f"warning: {files[path].label}: a version is not stored in the cluster; {hint}")
    run_with_progress([session[name] for name in plan.missing], install, progress)


def prune_service_files(
    session: Session,
    plan: ServiceFilesPlan,
    published: Published | None,
    secrets: Secrets,
    progress: ProgressListener,
) -> None:
    """Remove the files of the plan's application that no version needs, from the plan's hosts and from Consul.

    A failure is only reported, because the next deploy retries.

    Args:
        published: The cluster's services with their routes and versions, read after publishing and under the lock.
            Nothing is removed if they are unknown.
    """
    if published is None or published.versions is None or published.unreadable:
        return
    needed, stored = list_needed_files(session.cluster, published, secrets)
    unneeded = {}
    for name, present in plan.present.items():
        if paths := present.union(file.path for file in plan.missing.get(name, ())) - needed[name].keys():
            unneeded[name] = OldFiles(sorted(paths))
    errors = []
    try:
        delete_other_files(session.store, plan.app, [file.path for file in stored])
    except HostError as error:
        errors.append(error)
    remotes = [session[name] for name in unneeded]
    errors += for_each_host(remotes, lambda remote: call(remote, calls.REMOVE_FILES, unneeded[remote.host.name]))[1]
    for failure in errors:
        progress.notice(failure.host, f"old secrets and files were not removed: {failure.first_line}")
