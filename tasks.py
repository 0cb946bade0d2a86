"""Nexus Ops: run highly available services on a few Linux servers, over SSH.

    ./inv demo                  try it on a cluster of local containers
    ./inv deploy --hosts all    turn the machines in hosts.yml into a cluster that runs services.yml
    ./inv add-worker 10.0.0.2   add a machine
    ./inv chaos.kill-service    kill an instance under load, and measure the recovery

The main tasks are below, and `./inv --list` shows all of them. They run on your machine, and install the agents in
remote_agents/ and the files in templates/ on the hosts.

To add a task, write a `@command` function beside the ones imported here, and list it in fabfile/cli/namespace.py and
fabfile/cli/help/topics.py. docs/development/extending.md has an example. For a task that only your own cluster needs,
copy examples/custom-tasks/tasks.py instead.
"""

from invoke.collection import Collection

from fabfile.chaos.commands import build_chaos_collection
from fabfile.cli.namespace import namespace
from fabfile.deploy.commands import deploy, plan
from fabfile.health.commands import status, verify
from fabfile.observe.doctor.commands import doctor
from fabfile.observe.monitoring.logs import logs
from fabfile.onboarding.init.commands import init
from fabfile.operations.hosts.commands.maintenance import drain, reboot
from fabfile.operations.hosts.commands.membership import add_worker, replace
from fabfile.operations.services.commands import restart, rollback, scale
from fabfile.storage.backups.commands import backup, restore
from fabfile.storage.postgres.commands import psql, switchover
from fabfile.storage.volumes.commands import move

main_tasks = Collection(
    init,  # write hosts.yml and services.yml
    plan,  # show what a deploy would change
    deploy,  # set up the hosts, and roll out the services
    add_worker,  # grow the cluster
    status,  # show the hosts and services
    verify,  # fail unless the cluster is healthy
    logs,  # read the logs of all hosts
    doctor,  # diagnose problems and suggest fixes
    Collection("service", scale, restart, rollback),
    Collection("host", drain, reboot, replace),
    Collection("volume", backup, restore, move),
    Collection("postgres", psql, switchover),
    build_chaos_collection(),  # one drill per fault in fabfile/chaos/faults/
)

ns = namespace(root=main_tasks)  # adds all other tasks; Invoke's own `inv` loads this collection
