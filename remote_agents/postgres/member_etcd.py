"""Manage a member's place in the etcd cluster, with etcd's runtime reconfiguration.

Only the founder creates a cluster. Every other member must be admitted by a quorum, so members that have lost their disks
can never form one. Functions raise OSError if etcd or a peer does not respond, or has no quorum.
"""

from __future__ import annotations

import base64
import hmac
import http.client
import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from member_settings import ADMIN, GENERATION, NAME, PASSWORD, PEERS, SCOPE, STATUS_PORT, VOLUME

DIRECTORY = VOLUME / "etcd"
FOUNDER = VOLUME / "founder"
AUTHORIZATION = "Basic " + base64.b64encode(f"{ADMIN}:{PASSWORD}".encode()).decode()
_MEMBER = VOLUME / "member"
_ADMISSION = DIRECTORY / "admission.json"
_CONFIG_KEY = base64.b64encode(f"/service/{SCOPE}/config".encode()).decode()
_HANDOVER_KEY = base64.b64encode(f"/nexus/{SCOPE}/handover".encode()).decode()


def request(
    host: str, port: int, path: str, body: dict[str, Any] | None = None, *, timeout: float = 2, login: bool = False
) -> dict[str, Any]:
    """Send a GET, or a POST with a `body`, and return the JSON response. `timeout` is in seconds."""
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    try:
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, path, content, {"Authorization": AUTHORIZATION} if login else {})
        response = connection.getresponse()
        text = response.read().decode()
        if response.status >= 300:
            raise OSError(f"{host}: {text or response.reason}")
        return json.loads(text) if text.startswith("{") else {}
    except (http.client.HTTPException, ValueError) as error:
        raise OSError(f"{host}: {error!r}") from error
    finally:
        connection.close()


def _etcd(path: str, **body: object) -> dict[str, Any]:
    return request("127.0.0.1", 2379, f"/v3/{path}", body)


def _peer_url(name: str) -> str:
    return f"http://{name}:2380"


def write_file(path: Path, text: str) -> None:
    """Replace a file atomically and durably."""
    staged = path.with_suffix(".new")
    with staged.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    staged.replace(path)
    directory = os.open(path.parent, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def has_joined() -> bool:
    """Return whether the volume is this member's, in this generation."""
    is_own = _MEMBER.exists() and _MEMBER.read_text().split() == [str(GENERATION), NAME]
    return is_own and (FOUNDER.exists() or _ADMISSION.exists())


def command() -> list[str]:
    """Return etcd's command line. It ignores the `initial` options once it has data."""
    initial = f"{NAME}={_peer_url(NAME)}" if FOUNDER.exists() else json.loads(_ADMISSION.read_text())["cluster"]
    options = {
        "name": NAME,
        "data-dir": DIRECTORY / "data",
        "listen-client-urls": "http://127.0.0.1:2379",
        "advertise-client-urls": "http://127.0.0.1:2379",
        "listen-peer-urls": "http://0.0.0.0:2380",
        "initial-advertise-peer-urls": _peer_url(NAME),
        "initial-cluster": initial,
        "initial-cluster-state": "new" if FOUNDER.exists() else "existing",
        "initial-cluster-token": SCOPE,
        "heartbeat-interval": 200,
        "election-timeout": 1500,
        "pre-vote": "true",
        "auto-compaction-retention": "10m",
        "snapshot-count": 5000,  # it keeps that many entries in memory
        "logger": "zap",
        "log-level": "error",
    }
    return ["etcd", *(f"--{name}={value}" for name, value in options.items())]


def _ask_peers(verb: str) -> dict[str, Any]:
    errors = []
    for peer in PEERS:
        try:
            return request(peer, STATUS_PORT, f"/{verb}/{GENERATION}/{NAME}", {}, timeout=8, login=True)
        except OSError as error:
            errors.append(str(error))
    raise OSError("; ".join(errors))


def join() -> None:
    """Get admitted as a learner, and set aside whatever the volume contains."""
    admission = _ask_peers("admit")
    kept = ("stale-", ".nexus-ops", "lost+found", _MEMBER.name)  # without `member`, a single server could use the rest
    if leftovers := [path for path in VOLUME.iterdir() if not path.name.startswith(kept)]:
        (stale := VOLUME / f"stale-{time.time():.0f}").mkdir(exist_ok=True)
        for path in leftovers:
            path.rename(stale / path.name)
        print(f"the volume's previous content is not used, and was moved to {stale}", flush=True)
    DIRECTORY.mkdir(mode=0o700)
    write_file(_MEMBER, f"{GENERATION} {NAME}\n")
    write_file(_ADMISSION, json.dumps(admission))


def become_voter() -> None:
    """Complete the founding or the admission, once the local etcd is running."""
    status = _etcd("maintenance/status")
    if status.get("isLearner"):
        _ask_peers("promote")
    if request("127.0.0.1", 2379, "/version")["etcdcluster"] == "not_decided":  # Patroni would crash
        raise OSError("etcd is starting")
    if FOUNDER.exists():
        write_file(_ADMISSION, json.dumps({"id": status["header"]["member_id"], "cluster": f"{NAME}={_peer_url(NAME)}"}))
        FOUNDER.unlink()


def forget_invalid_admission() -> None:
    """After etcd has exited, arrange to join again if it has no data or another host has replaced this member."""
    with suppress(OSError):
        is_replaced = _ask_peers("identify")["id"] != json.loads(_ADMISSION.read_text())["id"]
        if is_replaced or not (DIRECTORY / "data/member/wal").exists():
            _ADMISSION.unlink()


def answer_peer(path: str, authorization: str) -> dict[str, Any]:
    """Handle `/admit`, `/promote` or `/identify`, followed by `/GENERATION/NAME`."""
    verb, _, subject = path[1:].partition("/")
    name = subject.rpartition("/")[2]
    is_peer = name in PEERS and subject == f"{GENERATION}/{name}"
    if not (is_peer and hmac.compare_digest(authorization.encode(), AUTHORIZATION.encode())):
        raise PermissionError("wrong password or generation")
    if not read_config():  # it also brings the local list of members up to date
        raise OSError("the founder is starting")
    known = next((m["ID"] for m in _etcd("cluster/member/list")["members"] if m["peerURLs"] == [_peer_url(name)]), None)
    if verb == "promote":
        _etcd("cluster/member/promote", ID=known)
    if verb != "admit":
        return {"id": known}
    if known:
        _etcd("cluster/member/remove", ID=known)
    added = _etcd("cluster/member/add", peerURLs=[_peer_url(name)], isLearner=True)
    return {
        "id": added["member"]["ID"],
        "cluster": ",".join(f"{member.get('name', name)}={member['peerURLs'][0]}" for member in added["members"]),
    }


def claim_handover(interval: float) -> bool:
    """Record a handover, unless there was one in the last `interval` seconds. Only the leader calls this."""
    for entry in _etcd("kv/range", key=_HANDOVER_KEY).get("kvs", ()):
        if abs(time.time() - float(base64.b64decode(entry["value"]))) < interval:
            return False
    _etcd("kv/put", key=_HANDOVER_KEY, value=base64.b64encode(b"%d" % time.time()).decode())
    return True


def _read_config_entry() -> tuple[dict[str, Any], str]:
    for entry in _etcd("kv/range", key=_CONFIG_KEY).get("kvs", ()):
        return json.loads(base64.b64decode(entry["value"])), entry["mod_revision"]
    return {}, "0"


def read_config() -> dict[str, Any]:
    """Return Patroni's dynamic configuration, as a quorum has it."""
    return _read_config_entry()[0]


def update_config(change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Change Patroni's dynamic configuration with compare-and-set. Unlike its API, this works before it has started."""
    config, revision = _read_config_entry()
    if (changed := change(config)) != config:
        put = {"key": _CONFIG_KEY, "value": base64.b64encode(json.dumps(changed).encode()).decode()}
        unchanged = {"key": _CONFIG_KEY, "target": "MOD", "mod_revision": revision}
        if not _etcd("kv/txn", compare=[unchanged], success=[{"request_put": put}]).get("succeeded"):
            raise OSError("another member has changed the configuration")
