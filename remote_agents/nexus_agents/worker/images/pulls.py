"""Render the systemd unit that pulls an image, and parse its state.

A pull has its own unit, so it survives an agent restart and has its own timeout. The old instance is stopped only after
the new image is present, so a slow registry causes no downtime and does not count towards the start time.

If hosts.yml has a login for the registry, the pull uses a temporary Docker configuration. An image from the operator's
local Docker is never pulled, because a deploy uploads it. Each pulled image gets a marker file, so that images.sh can
remove it later.

The unit also extracts the service's `assets`, which must exist before the instance mounts them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from ...protocol.spec import ServiceSpec
from ..files.asset_versions import base_service_name
from ..units.service import AGENTS_COMMAND, RUNTIME_DIR, quote_argv
from . import anonymous_volumes

PULL_TIMEOUT_MINUTES = 30  # per attempt
RETRY_DELAY = 15  # seconds between attempts
MAX_REASON = 300  # characters
UNIT_PREFIX = "nexus-pull-"
IMAGE_KEY = "X-Nexus-Image="
LOCAL_IMAGE_PREFIX = "nexus.invalid/"  # marks images uploaded from the operator's local Docker
REGISTRY_LOGINS_FILE = "/etc/nexus/services/secret-registries.json"
MANAGED_IMAGES_DIR = "/var/lib/nexus-worker/images"  # one marker file per image that Nexus Ops pulled or uploaded

_UNIT_TEMPLATE = """\
# Made by nexus-worker, which follows its orders: an edit here is undone. See `inv service.list`.
[Unit]
Description=Image of the service {name}, pulled for Nexus Ops
StartLimitIntervalSec=0
CollectMode=inactive-or-failed
Wants=docker.service
After=docker.service

[Service]
{key}{image}
Type=oneshot
RemainAfterExit=yes
UMask=0077
RuntimeDirectory=nexus-pull-{name}
RuntimeDirectoryMode=0700
TimeoutStartSec={limit}min
TimeoutStopSec=10s
Restart=on-failure
RestartSec={pause}s
SyslogIdentifier={service}
ExecStart=:{command}
"""
_LAYER_DONE = ("Already exists", "Download complete", "Pull complete")  # Docker's statuses of a downloaded layer
_ASSETS_SCRIPT = 'said=$1; shift; "$@" 2>"$said" || { cat "$said" >&2; exit 1; }'
# An image that is already present is not pulled again, so services can start while the registry is down.
# $1: image; $2: file for Docker's errors; $3: registry key in the logins file; $4: logins file; $5: marker file;
# $6: file for layer progress; $7: file for the output of `docker image inspect`.
_PULL_SCRIPT = (
    'if /usr/bin/docker image inspect "$1" >"$7" 2>/dev/null; then touch -c "$5"; exit 0; fi; '
    'own=; if [ -n "$RUNTIME_DIRECTORY" ] && grep -qsF "\\"$3\\"" "$4"; then '
    'export DOCKER_CONFIG="$RUNTIME_DIRECTORY"; own=$DOCKER_CONFIG/config.json; cat "$4" >"$own"; fi; '
    '/usr/bin/docker pull "$1" >"$6" 2>"$2"; code=$?; '
    'if [ -n "$own" ]; then rm -f "$own"; fi; '
    'if [ "$code" != 0 ]; then cat "$2" >&2; exit 1; fi; '
    'mkdir -p "$(dirname "$5")"; touch "$5"; /usr/bin/docker image inspect "$1" >"$7" 2>/dev/null; exit 0'
)
_LOCAL_IMAGE_SCRIPT = (
    'if /usr/bin/docker image inspect "$1" >"$7" 2>/dev/null; then touch -c "$5"; exit 0; fi; '
    'echo "it is not on this host; inv deploy brings it" >"$2"; cat "$2" >&2; exit 1'
)


@dataclass(frozen=True, slots=True)
class Pull:
    """The state of one service's image pull.

    Attributes:
        image: The result of `pull_target`.
        state: A failed pull is retried automatically.
        reason: Why it failed, usually Docker's error message.
        pulled_layers: The number of layers downloaded so far.
        total_layers: The number of layers. Both counts are 0 until Docker has listed the layers.
    """

    image: str
    state: Literal["pulling", "ready", "failed"]
    reason: str = ""
    pulled_layers: int = 0
    total_layers: int = 0


def pull_target(spec: ServiceSpec) -> str:
    """Return what identifies the spec's pull: its image, followed by its assets directory if it has one."""
    return " ".join(filter(None, (spec.image, spec.assets)))


def pull_unit(instance: str) -> str:
    """Return the name of the unit that pulls a service's image."""
    return f"{UNIT_PREFIX}{instance}.service"


def pull_output_path(instance: str) -> str:
    """Return the path of the file that holds the error output of the last attempt."""
    return f"{RUNTIME_DIR}/{instance}.pull"


def pull_layers_path(instance: str) -> str:
    """Return the path of the file that holds Docker's layer progress."""
    return f"{RUNTIME_DIR}/{instance}.layers"


def image_marker_path(image: str) -> str:
    """Return the path of a managed image's marker file. Its modification time is the image's last use."""
    return f"{MANAGED_IMAGES_DIR}/{image.replace('/', '+')}"


def render_pull_unit(spec: ServiceSpec) -> str:
    """Render the unit that pulls the spec's image if it is missing, and retries until the unit is removed."""
    name, image = spec.instance, spec.image or ""
    script = _LOCAL_IMAGE_SCRIPT if image.startswith(LOCAL_IMAGE_PREFIX) else _PULL_SCRIPT
    arguments = (
        pull_output_path(name),
        registry_key(image),
        REGISTRY_LOGINS_FILE,
        image_marker_path(image),
        pull_layers_path(name),
        anonymous_volumes.inspect_path(name, RUNTIME_DIR),
    )
    command = quote_argv(["/bin/sh", "-c", script, "pull", image, *arguments])
    text = _UNIT_TEMPLATE.format(
        name=name,
        service=spec.name,
        key=IMAGE_KEY,
        image=pull_target(spec),
        limit=PULL_TIMEOUT_MINUTES,
        pause=RETRY_DELAY,
        command=command,
    )
    if not (assets_dir := spec.assets):
        return text
    extract = [*AGENTS_COMMAND, "assets", base_service_name(spec), image, assets_dir]
    return f"{text}ExecStart=:{quote_argv(['/bin/sh', '-c', _ASSETS_SCRIPT, 'assets', pull_output_path(name), *extract])}\n"


def registry_key(image: str) -> str:
    """Return the key of the image's registry in Docker's config.json."""
    head, slash, _ = image.partition("/")
    has_registry = slash and ("." in head or ":" in head or head == "localhost")
    return head if has_registry and head != "docker.io" else "https://index.docker.io/v1/"


def parse_pull_target(text: str) -> str:
    """Return the `pull_target` recorded in a pull unit's text, or an empty string."""
    return next((line[len(IMAGE_KEY) :] for line in text.splitlines() if line.startswith(IMAGE_KEY)), "")


def parse_pull(image: str, properties: Mapping[str, str], output: str, layers: str = "") -> Pull | None:
    """Return the state of a pull, or None if its unit is not running.

    Args:
        properties: The unit's ActiveState, SubState, Result and Job.
        output: The content of `pull_output_path`.
        layers: The content of `pull_layers_path`.
    """
    active = properties.get("ActiveState")
    if active == "active":
        return Pull(image, "ready")
    if active == "inactive" and properties.get("Job", "") not in ("", "0"):
        return Pull(image, "pulling")  # queued behind docker.service; starting it again would only reload systemd
    if active != "activating":
        return None
    if properties.get("SubState") != "auto-restart":
        pulled, total = _layer_progress(layers)
        return Pull(image, "pulling", pulled_layers=pulled, total_layers=total)
    if properties.get("Result") == "timeout":
        return Pull(image, "failed", f"timed out after {PULL_TIMEOUT_MINUTES} minutes")
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    return Pull(image, "failed", lines[-1][:MAX_REASON] if lines else "see systemctl status")


def _layer_progress(output: str) -> tuple[int, int]:
    """Count the pulled layers and all layers in lines such as `a1b2: Pulling fs layer` and `a1b2: Download complete`."""
    statuses = [line.partition(": ")[::2] for line in output.splitlines()]
    layers = {layer for layer, text in statuses if text in ("Pulling fs layer", *_LAYER_DONE)}
    pulled = {layer for layer, text in statuses if text in _LAYER_DONE}
    return len(pulled), len(layers)
