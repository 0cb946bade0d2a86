"""A deploy ties a service to the host of its host path, and gives a container with a volume a stable hostname."""

from dataclasses import replace

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Published, Service, Services
from fabfile.config.model.service_diff import diff_services
from fabfile.config.placement.capacity import Workload
from fabfile.config.placement.pins import PinInputs, with_pins
from fabfile.operations.services.changes import with_replicas
from fabfile.storage.volumes.risks import DataState, find_data_risks
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.rollouts import Rollout, RolloutState, running_spec
from nexus_agents.protocol.spec import Replicas, Schedule, VolumeMount
from nexus_agents.worker.network import docker_flags
from nexus_agents.worker.units.one_off import one_off_spec

HOSTS = {f"w{n}": ClusterHost(address=f"198.19.{n}.1", roles=("worker",), allocatable_mb=1000) for n in (1, 2, 3)}
PATH, DATA = VolumeMount(source="/srv/data", target="/data"), VolumeMount(source="data", target="/var/data")


def service(name="web", *volumes, count=1, **fields):
    return Service(name=name, image="app:1", volumes=volumes, **{"replicas": Replicas(min=count, max=count), **fields})


def state(*deployed, on=None, volume_hosts=None, hosts=HOSTS):
    """Return the inputs for a cluster in which each service runs on the hosts in `on`."""
    specs = {s.name: s.spec() for s in deployed}
    assignments = {host: {n: specs[n] for n, names in (on or {}).items() if host in names} for host in hosts}
    published = Published(services=specs, hosts=DesiredHosts(range="", hosts=hosts), volume_hosts=volume_hosts or {})
    workload = Workload(hosts=hosts, specs=specs, assignments=assignments, volume_hosts=volume_hosts or {})
    return PinInputs(published, lambda: workload)


def pin(inputs, *services):
    return with_pins(Services(services), inputs).entries


def labels(inputs, *services):
    return [s.labels.get("host") for s in pin(inputs, *services)]


def risk_ids(inputs, *services):
    workers = {name: {} for name in inputs.published.hosts.hosts}
    assigned = {name: inputs.workload().hosts_of(name) for name in inputs.published.services}
    before = DataState(specs=inputs.published.services, workers=workers, assigned_hosts=assigned)
    after = replace(before, specs={s.name: s.spec() for s in pin(inputs, *services)})
    return [risk.id for risk in find_data_risks(before, after)]


def hostname(spec, host):
    return docker_flags(spec, host)[1]


@pytest.mark.parametrize("hosts", [["w2"], ["w1", "w3"]])
@pytest.mark.parametrize("fault", ["dead", "drained"])
def test_running_service_stays_with_its_host_path(hosts, fault):
    web = service("web", PATH, count=len(hosts))
    inputs = state(web, on={"web": hosts})
    [pinned] = pin(inputs, web)
    assert (pinned.revision, risk_ids(inputs, web)) == (web.revision, [])
    workload = replace(inputs.workload().with_spec(pinned.spec()), **{fault: frozenset(hosts[:1])})
    assert replace(workload, assignments=workload.forecast().assignments).hosts_of("web") <= set(hosts)
    [line] = diff_services(inputs.published, Services((pinned,)))
    assert f"stays on {', '.join(hosts)}, with /srv/data" in line


def test_recorded_host_needs_no_query_and_outlasts_a_stop():
    stopped = replace(state(service("web", PATH, labels={"host": "w3"})), workload=pytest.fail)
    assert labels(stopped, service("web", PATH)) == labels(stopped, service("web", PATH, count=0)) == ["w3"]


@pytest.mark.parametrize("fields", [{}, {"schedule": Schedule(text="@daily")}, {"count": 0}])
def test_new_service_gets_a_worker_that_has_the_path(fields):
    inputs = replace(state(), missing_paths={"w1": ["/srv/data"], "w2": ["/srv/data"]})
    assert labels(inputs, service("web", PATH, **fields)) == ["w3"]


def test_users_of_one_path_start_and_move_together():
    reader, web, jobs = service("files", replace(PATH, read_only=True)), service("web", PATH), service("jobs", PATH)
    pinned = pin(state(), reader, web, jobs)
    [host] = {s.labels["host"] for s in pinned}
    inputs, other = state(*pinned, on={s.name: [host] for s in pinned}), min(HOSTS.keys() - {host})
    moved = replace(jobs, labels={"host": other})
    assert labels(inputs, reader, web, moved) == [other] * 3
    assert risk_ids(inputs, reader, web, moved) == ["detach:web:/srv/data", "detach:jobs:/srv/data"]


def test_users_of_one_path_that_already_run_apart_do_not_move():
    services = service("files", replace(PATH, read_only=True)), service("web", PATH), service("jobs", PATH)
    assert labels(state(*services, on={"files": ["w1"], "web": ["w2"], "jobs": ["w3"]}), *services) == [None, "w2", "w3"]


@pytest.mark.parametrize(
    "web",
    [
        service("web", replace(PATH, shared=True)),
        service("web", replace(PATH, read_only=True)),
        service("web", replace(PATH, source="/var/run/docker.sock")),
        service("web", PATH, replicas=Replicas(all=True)),
        service("web", PATH, DATA),
    ],
)
def test_other_services_get_no_label(web):
    assert labels(state(), web) == labels(state(web, on={"web": ["w1"]}, volume_hosts={"data": "w1"}), web) == [None]


def test_leaving_a_removed_host_is_a_risk():
    inputs = state(service("web", PATH, labels={"host": "gone"}))
    assert risk_ids(inputs, service("web", PATH)) == ["detach:web:/srv/data"]


def test_second_directory_is_a_risk_and_no_scale_command_adds_it():
    web = service("web", PATH, labels={"host": "w2"})
    inputs = state(web, on={"web": ["w2"]})
    assert "w2" in labels(inputs, service("web", PATH, count=2))[0].split(",")
    assert risk_ids(inputs, service("web", PATH, count=2)) == ["detach:web:/srv/data"]
    with pytest.raises(InputError):
        with_replicas(web.spec(), 2)


def test_new_container_with_a_volume_has_the_same_hostname_everywhere():
    [mq] = pin(state(), service("mq", DATA))
    assert {hostname(replace(mq.spec(), slot=slot), host) for host in HOSTS for slot in (1, 2)} == {"mq-0"}
    assert hostname(replace(mq.spec(), in_place=False, slot=2), "w1") == "mq-0-2"
    assert hostname(one_off_spec(mq.spec(), "mq.release", ["true"]), "w1") == "mq-release-w1"


@pytest.mark.parametrize("on", [{"mq": ["w2"]}, {}], ids=["running", "stopped"])
def test_existing_container_keeps_its_hostname_after_a_move(on):
    mq = service("mq", DATA)
    [recorded] = pin(state(mq, on=on, volume_hosts={"data": "w2"}), mq)
    [moved] = pin(state(recorded, on={"mq": ["w3"]}, volume_hosts={"data": "w3"}), mq)
    assert (moved.revision, hostname(moved.spec(), "w3")) == (mq.revision, hostname(mq.spec(), "w2"))
    [renamed] = pin(state(moved, volume_hosts={"data": "w3"}), service("queue", DATA))
    assert hostname(renamed.spec(), "w3") == "mq-w2"


@pytest.mark.parametrize(
    ("mq", "expected"),
    [
        (service("mq"), "mq-w1"),
        (service("mq", DATA, replicas=Replicas(all=True)), "mq-w1"),
        (service("mq", DATA, hostname="rabbit"), "rabbit"),
    ],
)
def test_other_hostnames_are_unchanged(mq, expected):
    assert hostname(pin(state(), mq)[0].spec(), "w1") == expected


def test_nothing_new_is_recorded_without_the_workload():
    web = service("web", PATH), service("mq", DATA)
    assert pin(replace(state(), workload=lambda: None), *web) == web


@pytest.mark.parametrize("own", [{}, {"host": "box-w2"}], ids=["recorded", "explicit"])
def test_worker_with_a_custom_host_label_remains_eligible(own):
    hosts = {name: replace(host, labels={"host": f"box-{name}"}) for name, host in HOSTS.items()}
    web = service("web", PATH, labels=own)
    inputs = state(web, on={"web": ["w2"]}, hosts=hosts)
    [pinned] = pin(inputs, web)
    assert (inputs.workload().workers_for(pinned), risk_ids(inputs, web)) == ({"w2"}, [])
    assert pinned.labels == (own or {"host": "w2"})


def test_hostname_outlasts_the_loss_of_the_published_spec():
    [mq] = pin(state(), service("mq", DATA))
    inputs = state(mq, on={"mq": ["w2"]}, volume_hosts={"data": "w2"})
    withheld = replace(inputs, published=replace(inputs.published, services={}, unreadable={"mq": mq.app}))
    assert pin(withheld, service("mq", DATA)) == (mq,)


def reverted(old, new):
    """Return the spec that runs after the deploy of `new` has been reverted, and the workload with it."""
    inputs = state(old, on={old.name: ["w2"]}, volume_hosts={"data": "w2"})
    desired = pin(inputs, replace(new, image="app:2"))[0].spec()
    record = Rollout(revision=desired.revision, state=RolloutState.REVERTED, previous=old.spec())
    return running_spec(desired, record), inputs.workload()


def test_revert_to_a_version_without_pins_retains_them():
    web, workload = reverted(service("web", PATH), service("web", PATH))
    assert (web.image, workload.workers_for(web)) == ("app:1", {"w2"})
    mq, _ = reverted(service("mq", DATA), service("mq", DATA))
    assert (mq.image, hostname(mq, "w3")) == ("app:1", "mq-w2")


def test_revert_of_a_move_returns_to_the_previous_host():
    web, workload = reverted(service("web", PATH, labels={"host": "w2"}), service("web", PATH, labels={"host": "w3"}))
    assert workload.workers_for(web) == {"w2"}


@pytest.mark.parametrize(("hostnames", "expected"), [({"mq": "mq-w1"}, "mq-w1"), ({}, "mq-w2")])
def test_removed_service_returns_to_its_volume_with_its_hostname(hostnames, expected):
    inputs, record = state(volume_hosts={"data": "w2"}), ApplicationRecord(volumes=("data",), hostnames=hostnames)
    inputs = replace(inputs, published=replace(inputs.published, records={"default": record}))
    assert hostname(pin(inputs, service("mq", DATA))[0].spec(), "w3") == expected
