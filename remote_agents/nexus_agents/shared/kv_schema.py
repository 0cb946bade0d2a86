"""The data in Consul's KV store: the names of the keys and the shapes of their JSON values.

The operator writes WANTED and ROUTES (`inv deploy`), the primary orchestrator ORDERS, EVENTS and EPOCH, each worker
its own REPORT. ACLs enforce that.

WANTED  {"digest": str, "services": {name: spec}}; fabfile/core/config/services.py makes a spec from services.yml:
        {"name", "command": [str] | null, "image": str | null, "port": int | null, "target_port": int | null,
         "check": {"kind": "http" | "tcp" | "exec" | "ttl", "path": str, "interval": s, "timeout": s,
                   "command"?: [str], of exec, "start_period"?: s until it must pass for the first time}, "env": {str: str},
         "user": str | null, "memory_mb": int | null, "cpu": cores | null, "stop_timeout": s, "revision": str,
         "check_host"?: the domain that an http check names as its host,
         "replicas": {"all": bool, "min": int, "max": int, "cpu": percent of one core | null}, "labels": {str: str},
         "ports"?: further ones, [{"host": int, "container": int, "protocol": "tcp" | "udp", "public": open to everyone}],
         "https_ports"?: those of its ports on the host that speak HTTPS,
         "in_place"?: true: it never runs twice at once, so a new version replaces the old one on its host,
         "working_dir"?: str, "home_paths"?: [str]: what a command sees, read-only, below /home and /root,
         "options"?: of a container, each only where it was given: {"cap_add", "cap_drop", "entrypoint": [str],
          "devices": ["HOST:CONTAINER:rwm"], "tmpfs": ["PATH" | "PATH:OPTIONS"], "ulimits": {str: [soft, hard]},
          "sysctls": {str: str}, "shm_size": MiB, "read_only": true, "init": false, "stop_signal": str, "network": "host",
          "dns": [address], "group_add": [str], "extra_hosts": ["NAME:ADDRESS" | "NAME:host-gateway"]},
         "volumes"?: [{"source": name | path on the host, "target": path, "read_only": bool, "shared": bool}],
         "secrets"?: {variable: name}, "secret_files"?: [name], "secrets_digest"?: keyed, of their values (`instance_files`),
         "pids_limit"?: int, of processes and threads,
         "secret_env"?: {variable: [text, name, text, …]}: secrets in the midst of values; `:url` behind a name: encoded,
         "files"?: [{"source": name beside services.yml, "target": path, "sha256": str}],
         "assets"?: a folder of the image whose files all versions share (`asset_versions`),
         "source_sha256"?: of its source, which is a folder of that name (`instance_source`); "source_target"?: the folder of
          the container that it is mounted at,
         "static_sha256"?: of the files that the balancers serve; a spec with neither command nor image has only those,
         "instead_of"?: {"version", "source"}: after a rollback, what services.yml said (fabfile/core/model/versions.py),
         "release"?: [str]: runs once before the first instance of a revision, "release_timeout"?: s, "release_image"?: str,
         "schedule"?: of a job: {"text", "minutes", "hours", "days", "months", "weekdays": [int], empty for every one,
          "either", "time_zone", "catch_up", "timeout"?: seconds}; see fabfile/core/model/schedule.py. Its replicas are 0,
         "unverified"?: true, only in ORDERS: a restore read the spec from this worker's disk; never copy it to another,
         "run"?: id, in ORDERS alone: a job's spec is one run of it, which ends by itself}
FORMER  one key each, nexus/before/SERVICE: the spec of the version that the last one replaced; the operator's alone
ROUTES  {"routes": [{"service", "domain", "path", "check_path": str | null, "headers": {str: str | null}, "timeout": s,
         "port"?: of each instance, in place of the one at which Consul knows it, "aliases"?: [further domains], "redirect"?:
         they lead to the first, "strip"?: the path is not passed on, "max_body"?: bytes, "accounts"?: {user: bcrypt hash},
         "own_certificate"?: it is a file on the balancer, "maintenance"?: true | HTML, in place of the service,
         "files"?: SHA-256 of the static files (`balancer/static_files`), "alone"?: true: there is no program behind them,
         "forward_auth"?: {"service", "uri", "copy_headers": [str]}: who is asked whether a request may pass,
         "allow_from"?: [networks that may connect], "compress"?: true,
         "scheme"?: "https": what the instances speak there}]}. A domain may be `*.example.org`, or `*`: all other names
ORDERS  {"epoch": int, "services": {name: spec}}: the services that one worker runs
REPORT  {"epoch": int, "at": unix s, "services": {name: {"revision", "state", "cpu": percent | null, "restarts": int,
         "failures": int, "note": str}}}; state: pulling | pull-failed | waiting | starting | running | looping | stopping |
         failed. While an image is pulled, or secrets and files are waited for, an older version may go on, in its revision.
         Of a job also "run"?: {"id", "began": unix s, "ended", "lost": bool, "seconds", "code", "why"}, and the state
         `ended`. "unkept"?: [folder]: its image has data there, and no volume holds them.
         "recent_restarts"?: {"count": int, "crashes": int, "unplanned": int, "causes": str, "loop": bool}, of the last 15
         minutes. unplanned: automatic restarts after it was ready, except by drills; crashes: those in which the program
         failed; loop: it is in a crash loop, even if its state is `running`.
        "jobs": true beside "services": this worker knows jobs
         "releases"?: {name: {"run", "state": pulling | pull-failed | waiting | running | done | failed, "why": str}}
HAD     of a worker, one key each, REPORTS + host + "/volumes/" + name: true. It has had data of that volume; the operator's
        `volume.remove` deletes them
EVENTS  one key each, EPOCH-NUMBER ascending: {"at": unix s, "epoch", "host": who acted, "session", "kind", "text",
         "service"?, "target"?: the affected host}
BEAT    {"session", "beat": int}: the primary's heartbeat, written every second and watched by the standbys
PROMOTE {"to": host}: an operator's request; with "ready": session, once that host is ready to take over
MISFITS {service: {host: {"revision", "until": unix s, "why": str}}}: where a service could not live, and for how long the
        primary prefers any other worker
VOLUMES one key each, VOLUMES + its name: {"host": which has the data, "hold": null | {"why": str, "since": unix s},
         "restoring"?: a restore has not filled it yet, or was cut off; what was there is the copy NAME.RESTORING}. The
        primary makes it with the first placement, and never changes it; the operator's commands do. While it is held,
        nothing that uses the volume has an order
WAITING {service: why}: services that cannot run until something about their volumes changes, or whose release has failed;
        `waits for w1, …`
UNKEPT  {service: {"revision", "folders": [str]}}: what its workers report as unkept, of the newest revision
RELEASE one key each, RELEASES + the service's name: {"revision", "run": id, "host", "state": running | done | failed,
        "why": str, "epoch", "at": unix s, "spec"?: while it runs}: of the newest revision that has a release. The primary
        writes it; a deploy deletes one that has failed, and so has it run again
BEFORE  {"epoch", "releases": {name: {"run", "spec"}}}: those that one worker is to run now
JOBS    one key each, JOBS + its name: {"schedule", "at": unix s, "next": unix s | null, "why": str, "run": null | {"id",
         "due", "host", "at"}, "last": [{"due": unix s, "host": str | null, "why": str, "began"?: unix s, "seconds"?,
         "code"?: int, "result": ok | failed | lost | stopped | missed | skipped}]}. The primary writes it together with the
         run's order. JOBS + name + "/now": an operator wants a run now. JOBS + name + "/stop": the "due" of a
         run that an operator asked to stop
SCALES  {service: replicas}: the autoscaler's current numbers
HOSTS   HOSTS + host + "/drained": {"since": unix s, "by", "why", "downtime": what can run nowhere else may stop}. An
        operator wants the host empty, for as long as the key is there; the primary never writes it. With "until" (unix s),
        as for a reboot, its alerts are silent only so long
        HOSTS + host + "/paused", and HOSTS + "all/paused": {"since", "until": unix s, "by", "why"}. Until then nothing is
        placed or moved there, or anywhere
HEEDED  {"hosts": {"HOST/drained": {"text", "downtime", "left": {service: {"why", "stuck": it stays until somebody acts}}}},
        "short": {service: how many instances it lacks for that}}: which of HOSTS the primary goes by, and what comes of it.
        "HOST/paused" has a text only
HOLD    {"since": unix s, "by", "why"}: no drill may begin for as long as the key is there. The operator's alone
DRILL_TURN {"at": unix s, "host", "drill"}: the last drill that the cluster began by itself
DRILL_RUNS one key each, DRILL_RUNS + unix s: the records of those (fabfile/drills/verdict/record.py), the newest 50
CHECKS  one key each, CHECKS + host: {"at": unix s, "differs": [str]}: where the host was not as the last deploy had left
        it, by its own look (`drift`); empty: nowhere. That host writes it, once a day and after each deploy
TOLD    {"by": host, "beat": int, "incidents": {id: …}, "sent": [unix s], "primary": {"host", "epoch"}, "whole": [service],
        "members": [host that has been in the catalogue]}: which alerts people know of, and who looks after them; the
        managers' alert agents write it, each only where nobody was faster
OUTBOX  one key each, OUTBOX + id: a message, who has it to send, and whom it has reached (`alerts/outbox`). Any host writes
        it
FACTS   one key each, FACTS + host: {"at": unix s, "disks": {mount: percent}, "silent": {unit: why}, "snapshot": unix s |
        null, "certificate": unix s | null}: what only the host itself can see; its alert agent writes it
SILENCES one key each, SILENCES + name: {"since", "until": unix s, "by", "why", "rule", "host"}: alerts that an operator does
        not want to hear for a while; rule, host: empty for all. The agents only read them
METRICS one key each, METRICS + host: a day of it, which the metrics' agent there writes every 5 minutes (metrics/history):
        {"at": unix s of the last point, "step": s, "cpu" | "memory" | "disk": [percent], "load": [of a minute],
         "received" | "sent": [kB/s]}, the newest last; null: the host, or the agent, was off
"""

from __future__ import annotations

LATEST = 1e11  # unix seconds, of any time in a value: later ones have no date, and would never be old
PRIMARY = "nexus/primary"
EPOCH = "nexus/epoch"
WANTED = "nexus/wanted/services"
ROUTES = "nexus/services/routes"
PLACEMENT = "nexus/placement/"
REPORTS = "nexus/report/"
SCALES = "nexus/scale"
MISFITS = "nexus/misfits"
VOLUMES = "nexus/volumes/"
JOBS = "nexus/jobs/"
JOB_TIMEOUT = 3600.0  # seconds; the default of `Schedule.timeout`, which a spec omits
WAITING = "nexus/waiting"
UNKEPT = "nexus/unkept"
RELEASES = "nexus/release/"
PROMOTE = "nexus/promote"
BEAT = "nexus/beat"
EVENTS = "nexus/events/"
HOSTS = "nexus/hosts/"
DRAINED, PAUSED, ALL = "drained", "paused", "all"  # no host is called `all`
HEEDED = "nexus/heeded"
HOLD = "nexus/drills/hold"
DRILL_TURN = "nexus/drills/turn"
DRILL_RUNS = "nexus/drills/runs/"
CHECKS = "nexus/checks/"
ALERTS = "nexus/alerts/"
TOLD = "nexus/alerts/told"
OUTBOX = "nexus/alerts/outbox/"
FACTS = "nexus/alerts/hosts/"
SILENCES = "nexus/alerts/silence/"
METRICS = "nexus/metrics/"


def orders_key(host: str) -> str:
    return f"{PLACEMENT}{host}/orders"


def before_key(host: str) -> str:
    return f"{PLACEMENT}{host}/before"


def report_key(host: str) -> str:
    return f"{REPORTS}{host}/state"


def had_key(host: str, volume: str) -> str:
    return f"{REPORTS}{host}/volumes/{volume}"


def metrics_key(host: str) -> str:
    return f"{METRICS}{host}"


def host_of(key: str) -> str:
    """`nexus/placement/w1/orders` -> `w1`."""
    return key.split("/")[2]


def unit_name(service: str) -> str:
    """The systemd unit of a service's instance: at most one instance of a service on a host."""
    return f"nexus-svc-{service}.service"


def instance_id(service: str) -> str:
    """The instance's id at its host's Consul agent, and the name of its container."""
    return f"nexus-svc-{service}"
