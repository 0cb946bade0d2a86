"""Read systemd service and timer units into draft services.

Each .service unit becomes a service. ExecStart becomes `command`, wrapped in a shell if it needs setup commands or
limits. A .timer unit with the same name becomes `schedule`. The parser follows systemd.syntax(7).
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Callable, Mapping, Sequence

from ...config.services.keys.process import find_hidden_home_path, is_in_home_directory, visible_home_paths
from ...config.services.keys.schedule import MAX_JOB_TIMEOUT
from ...config.yaml.file_reader import FileReader
from ...config.yaml.interpolation import VariableLookup
from ..model import ProjectDraft, ServiceDraft
from ..secrets import import_env_file
from ..values import escape_interpolation, is_true, to_megabytes
from .processes import MIGRATION_COMMAND, detect_listen_port

UnitSettings = list[tuple[str, str, str]]  # (section, key, value), in file order

INSTANCE_PLACEHOLDER = "INSTANCE"  # replaces %i in a template unit without an instance name
_DIRECTORY_SPECIFIERS = {"S": "/var/lib", "C": "/var/cache", "L": "/var/log", "E": "/etc", "t": "/run", "h": "/root"}

_IGNORED_DIRECTIVE = re.compile(
    r"Type|Restart\w*|StartLimit\w*|Description|Documentation|After|Before|Wants|Requires|BindsTo|PartOf|WantedBy|RequiredBy"
    r"|Also|Alias|Standard\w+|Syslog\w+|KillMode|SendSIGKILL|NoNewPrivileges|Private(?!Network)\w+|Protect\w+"
    r"|Restrict(?!NetworkInterfaces)\w+|Lock\w+"
    r"|MemoryDenyWriteExecute|SystemCall\w+|CapabilityBoundingSet|RemoveIPC|DynamicUser|ReadOnlyPaths|InaccessiblePaths"
    r"|TimeoutSec|PIDFile|NotifyAccess|GuessMainPID|RemainAfterExit|DefaultDependencies|ExecReload"
    r"|Slice|Delegate|\w+DirectoryMode|\w+Accounting|SecureBits|KeyringMode|ProcSubset|Unit|AccuracySec|OOMPolicy"
    r"|WatchdogSignal"
)
_COMMAND_DIRECTIVES = (
    "User",
    "Group",
    "ExecStart",
    "ExecStartPre",
    "LimitNOFILE",
    "UMask",
    "Nice",
    "TimeoutStartSec",
    "RuntimeMaxSec",
    "RuntimeDirectory",
    "PrivateNetwork",
)
_WEIGHT_REASON = "all services have the same weight"
_UNSUPPORTED_DIRECTIVES = {
    "ExecStartPost": "post-start commands are not supported",
    "ExecStop": "a service is always stopped with SIGTERM",
    "ExecStopPost": "post-stop commands are not supported",
    "OnFailure": "inv status and inv events report failures",
    "CPUWeight": _WEIGHT_REASON,
    "IOWeight": _WEIGHT_REASON,
    "IOSchedulingClass": _WEIGHT_REASON,
    "CPUSchedulingPolicy": _WEIGHT_REASON,
    "LimitNPROC": "this limit is not supported for command services",
    "AmbientCapabilities": "the only capability of a command service is binding to ports below 1024",
    "MemoryHigh": "only a hard limit is supported; use memory",
    "WatchdogSec": "use check to detect an unresponsive service",
    "SupplementaryGroups": "only one group is supported; use user: NAME:GROUP",
    "LoadCredential": "list it under secret_files, and have the program read /run/secrets/NAME",
    "KillSignal": "a service is always stopped with SIGTERM",
    "OOMScoreAdjust": "it depends on whether the service sets memory",
}

_EXEC_PREFIXES = "-@:+!"
_MAX_OPEN_FILES = 524288  # systemd's default hard limit, up to which a process can raise its soft limit

_MINUTES_BY_UNIT = {"": 1 / 60, "s": 1 / 60, "m": 1, "h": 60, "d": 1440, "w": 10080}  # by the unit's first letter
_TIME_SPAN_PART = re.compile(r"([0-9]+)\s*(s|sec|seconds?|m|min|minutes?|h|hr|hours?|d|days?|w|weeks?|)(?![a-z])\s*")
_CRON_BY_INTERVAL = {
    **{n: f"*/{n} * * * *" for n in (2, 3, 4, 5, 6, 10, 12, 15, 20, 30)},
    1: "* * * * *",
    60: "0 * * * *",
    **{n * 60: f"0 */{n} * * *" for n in (2, 3, 4, 6, 8, 12)},
    1440: "0 0 * * *",
    10080: "0 0 * * 0",
}


def parse_unit(text: str, file: str = "") -> UnitSettings:
    """Parse a unit file, and expand specifiers such as %i for the unit name `file`.

    A key can occur several times. An empty value resets its earlier values.
    """
    name = file.rpartition(".")[0]
    prefix, separator, instance = name.partition("@")
    specifiers = {
        **_DIRECTORY_SPECIFIERS,
        "%": "%",
        "n": file,
        "N": name,
        "p": prefix,
        **dict.fromkeys("iI", instance or INSTANCE_PLACEHOLDER * bool(separator)),
    }
    settings: UnitSettings = []
    section = ""
    for line in _join_continuation_lines(text):
        if heading := re.fullmatch(r"\[([^\]]+)\]", line):
            section = heading[1]
        elif "=" in line:
            key, _, value = (part.strip() for part in line.partition("="))
            value = re.sub(r"%(.)", lambda match: specifiers.get(match[1], match[0]), value)
            if value:
                settings.append((section, key, value))
            else:
                settings = [setting for setting in settings if setting[:2] != (section, key)]
    return settings


def _join_continuation_lines(text: str) -> list[str]:
    """Return the logical lines without comments. A trailing backslash continues a line, even across comments."""
    lines: list[str] = []
    is_continuation = False
    for raw in text.splitlines():
        line = raw.strip()
        if line[:1] in ("#", ";") or (not line and not is_continuation):
            continue
        continues = line.endswith("\\")
        part = line[:-1].rstrip() if continues else line
        if is_continuation:
            lines[-1] = f"{lines[-1]} {part}"
        else:
            lines.append(part)
        is_continuation = continues
    return lines


def _split_words(value: str) -> list[str]:
    """Split a value into words and remove their quotes."""
    try:
        return shlex.split(value)
    except ValueError:
        return value.split()


def read_systemd_units(units: Mapping[str, str], read: FileReader, lookup: VariableLookup) -> ProjectDraft:
    """Convert unit files, given as contents by file name. A timer applies to the service with the same name."""
    project = ProjectDraft()
    for file, text in units.items():
        name, _, kind = file.rpartition(".")
        if kind == "timer":
            if f"{name}.service" not in units:
                project.add_note("lost", file, f"starts {name}.service; import both files together, separated by a comma")
            continue
        if kind != "service":
            project.add_note("lost", file, "only .service and .timer units are supported")
            continue
        draft = ServiceDraft(re.sub(r"[^a-z0-9-]+", "-", name.lower()).strip("-"))
        settings = parse_unit(text, file)
        if any(INSTANCE_PLACEHOLDER in value for _, _, value in settings):
            draft.note_decision("%i", f"this is a template unit; replace {INSTANCE_PLACEHOLDER} with the instance name")
        _read_service(draft, settings, read, lookup, f"{name}.timer" in units)
        if timer := units.get(f"{name}.timer"):
            _read_timer(draft, parse_unit(timer))
        project.services.append(draft)
    return project


def _read_service(
    draft: ServiceDraft, settings: UnitSettings, read: FileReader, lookup: VariableLookup, has_timer: bool
) -> None:
    effective = {key: value for _, key, value in settings}
    draft.keys["network"] = "none" if is_true(effective.get("PrivateNetwork")) else "host"
    if user := effective.get("User"):
        draft.keys["user"] = f"{user}:{effective['Group']}" if effective.get("Group", user) != user else user
    elif not is_true(effective.get("DynamicUser")):
        draft.keys["user"] = "root"
        draft.note_decision("User", "it ran as root; remove user: root to run it as a dedicated user, which is safer")
    for _, key, value in settings:
        if key in _DIRECTIVE_HANDLERS:
            _DIRECTIVE_HANDLERS[key](draft, value)
        elif key == "EnvironmentFile":
            _read_environment_file(draft, value, read, lookup)
        elif (key, value) == ("AmbientCapabilities", "CAP_NET_BIND_SERVICE"):
            draft.note_ignored(key)  # granted automatically for a port below 1024
        elif key == "ExecStartPre" and MIGRATION_COMMAND.search(value):
            draft.keys["release"] = [escape_interpolation(word) for word in _split_words(value.lstrip("-@:+!"))]
            draft.note_decision(
                key, "is now the release command, which runs once before each new version, not on every start"
            )
        elif key == "ExecStartPre" and not _is_unprivileged_command(value):
            draft.note_unsupported(key, "setup commands cannot run as root; run it once on each host")
        elif key in _UNSUPPORTED_DIRECTIVES:
            prefix = "" if key.startswith("Exec") else f"{value}: "  # a command may contain a secret
            draft.note_unsupported(key, prefix + _UNSUPPORTED_DIRECTIVES[key])
        elif _IGNORED_DIRECTIVE.fullmatch(key):
            draft.note_ignored(key)
        elif key not in _COMMAND_DIRECTIVES:
            draft.note_unsupported(key, "not supported in services.yml")
    if effective.get("Type") == "forking" or (effective.get("Type") == "oneshot" and not has_timer):
        draft.note_decision(
            "Type", f"{effective['Type']}: the program must stay in the foreground; use schedule for a job that exits"
        )
    _read_exec_start(draft, settings, has_timer)


def _read_environment(draft: ServiceDraft, value: str) -> None:
    for setting in _split_words(value):
        name, _, text = setting.partition("=")
        draft.env[name] = escape_interpolation(text)


def _read_environment_file(draft: ServiceDraft, value: str, read: FileReader, lookup: VariableLookup) -> None:
    """Import an EnvironmentFile. The file is on the old host, so look for a copy next to the unit."""
    import_env_file(draft, value.removeprefix("-").rpartition("/")[2], read, lookup)


def _read_state_directory(draft: ServiceDraft, value: str) -> None:
    for name in _split_words(value):
        draft.keys.setdefault("volumes", []).append(f"{name.replace('/', '-')}:/var/lib/{name}")
        draft.note_decision(
            "StateDirectory", f"/var/lib/{name} is now the volume {name.replace('/', '-')}, which starts empty"
        )


def _read_writable_paths(draft: ServiceDraft, value: str) -> None:
    for path in _split_words(value):
        host_path = path.lstrip("-+")
        draft.keys.setdefault("volumes", []).append(host_path)
        draft.note_decision(
            "ReadWritePaths", f"{host_path} must exist on every worker that can run it; use labels to select the workers"
        )


def _read_cpu_quota(draft: ServiceDraft, value: str) -> None:
    match = re.fullmatch(r"([0-9]+)%", value)
    draft.keys["cpu"] = f"{int(match[1]) / 100:g}" if match else value


def _read_memory_limit(draft: ServiceDraft, value: str) -> None:
    draft.keys["memory"] = to_megabytes(value)


def _read_stop_timeout(draft: ServiceDraft, value: str) -> None:
    draft.keys["stop_timeout"] = re.sub(r"\s|(?<=[0-9]m)in|(?<=s)ec", "", value)


def _read_working_directory(draft: ServiceDraft, value: str) -> None:
    draft.keys["working_dir"] = value.lstrip("-")


_DIRECTIVE_HANDLERS: Mapping[str, Callable[[ServiceDraft, str], None]] = {
    "Environment": _read_environment,
    "StateDirectory": _read_state_directory,
    "ReadWritePaths": _read_writable_paths,
    "ReadWriteDirectories": _read_writable_paths,
    "CPUQuota": _read_cpu_quota,
    "TimeoutStopSec": _read_stop_timeout,
    "WorkingDirectory": _read_working_directory,
    "MemoryMax": _read_memory_limit,
    "MemoryLimit": _read_memory_limit,
    "TasksMax": lambda draft, value: draft.set_pids_limit(value, "TasksMax"),
}


def _read_exec_start(draft: ServiceDraft, settings: UnitSettings, has_timer: bool) -> None:
    """Set `command`, the listen port, and volumes for the directories that the program could write to."""
    effective = {key: value for _, key, value in settings}
    if not effective.get("ExecStart"):
        return
    argv = [escape_interpolation(word) for word in _split_words(effective["ExecStart"].lstrip(_EXEC_PREFIXES))]
    in_container = argv[0].rpartition("/")[2] in ("docker", "podman")
    if in_container:
        draft.note_decision("ExecStart", "starts a container; set that container's image, args and volumes instead")
    elif re.match(r"/(srv|opt|home|usr/local|var|root)/", argv[0]):
        draft.note_decision(
            "ExecStart", f"{argv[0]} must exist on every worker that can run it; or upload it with source: DIRECTORY"
        )
    # DynamicUser implies ProtectSystem=strict.
    read_only = effective.get("ProtectSystem") == "strict" or is_true(effective.get("DynamicUser"))
    if not read_only and not in_container:
        _mount_writable_paths(draft, argv)
    draft.keys["command"] = argv
    if not has_timer and draft.keys["network"] == "host":
        detect_listen_port(draft, "ExecStart")
        if draft.listen_port is None:
            draft.note_decision("port", "not detected; if the service accepts requests, set the port that it listens on")
    _note_runtime_directory(draft, effective.get("RuntimeDirectory", ""), argv)
    draft.keys["command"] = _wrap_with_setup(draft.keys["command"], settings, effective)
    limit = effective.get("TimeoutStartSec" if effective.get("Type") == "oneshot" else "RuntimeMaxSec", "")
    if has_timer and limit:
        draft.keys["timeout"] = (
            f"{min(parse_time_span_minutes(limit) * 60 or MAX_JOB_TIMEOUT, MAX_JOB_TIMEOUT):g}s"  # 0 or infinity: no limit
        )
    _mount_home_paths(draft, argv[0], read_only)
    if is_in_home_directory(argv[0]) and "working_dir" not in draft.keys:
        location = ", ".join(visible_home_paths([argv[0]], None))
        draft.note_decision(
            "ExecStart", f"only {location} is visible in the home directory; set working_dir to expose another path"
        )
    if re.match(r"\S*(sh (-\w*l\w*|--login)|\b(mise|asdf|rbenv|pyenv) exec)\b", " ".join(argv)):
        draft.note_decision(
            "ExecStart", "loads tools from its user's home directory, which is hidden; list that directory under volumes"
        )


def _note_runtime_directory(draft: ServiceDraft, names: str, argv: Sequence[str]) -> None:
    """Report each RuntimeDirectory as unsupported, unless it only held a socket that a port has replaced."""
    for name in names.split():
        used, still_used = (any(f"/run/{name}/" in word for word in words) for words in (argv, draft.keys["command"]))
        if still_used or not used:
            draft.note_unsupported(
                "RuntimeDirectory", f"{name}: directories in /run are not supported; use the private /tmp"
            )


def _mount_home_paths(draft: ServiceDraft, program: str, read_only: bool) -> None:
    """Add volumes for the paths in home directories that the arguments refer to.

    Within home directories, a command service can otherwise see only its working directory and its program's location.
    """
    command, volumes = draft.keys["command"], draft.keys.get("volumes", [])
    visible = [*visible_home_paths(command, draft.keys.get("working_dir")), *volumes]
    while path := find_hidden_home_path(command, visible):
        location = visible_home_paths([path], None)[0]
        visible.append(location)
        is_executed = path == program or any(re.search(rf"(exec |&& |; ){re.escape(path)}\b", word) for word in command)
        volumes.append(f"{location}:{location}:ro" if read_only or is_executed else location)
    if volumes:
        draft.keys["volumes"] = volumes


def _wrap_with_setup(argv: list[str], settings: UnitSettings, effective: Mapping[str, str]) -> list[str]:
    """Wrap `argv` to reproduce the unit's setup. A shell is used only for setup commands or variable expansion."""
    has_variables = any(re.search(r"\$(\w|\$\{)", word) for word in argv)  # systemd expands these, like a shell
    is_shell = argv[0].rpartition("/")[2] in ("sh", "bash")
    if nice := re.fullmatch(r"[0-9]+", effective.get("Nice", "")):
        argv = ["nice", "-n", nice[0], *argv]
    setup = _setup_commands(settings, effective)
    if not setup and (is_shell or not has_variables):
        return argv
    return ["sh", "-c", " && ".join([*setup, "exec " + " ".join(map(shlex.quote if is_shell else _quote_for_shell, argv))])]


def _setup_commands(settings: UnitSettings, effective: Mapping[str, str]) -> list[str]:
    """Return shell commands for the unit's ulimit and umask, each ExecStartPre, and all but the last ExecStart."""
    commands = []
    if files := re.match(r"[0-9]+", effective.get("LimitNOFILE", "").rpartition(":")[2]):
        commands.append(f"ulimit -n {min(int(files[0]), _MAX_OPEN_FILES)}")
    if re.fullmatch(r"[0-7]{3,4}", mask := effective.get("UMask", "")) and mask.lstrip("0") != "22":
        commands.append(f"umask {mask}")
    pre_start = [
        value
        for _, key, value in settings
        if key == "ExecStartPre" and _is_unprivileged_command(value) and not MIGRATION_COMMAND.search(value)
    ]
    for value in [*pre_start, *[value for _, key, value in settings if key == "ExecStart"][:-1]]:
        line = " ".join(_quote_for_shell(escape_interpolation(word)) for word in _split_words(value.lstrip(_EXEC_PREFIXES)))
        commands.append(f"{{ {line} || true; }}" if value.startswith("-") else line)
    return commands


def _is_unprivileged_command(value: str) -> bool:
    """Return whether an ExecStartPre command runs as the service's user rather than as root."""
    return not re.match(r"[-@:]*[+!]", value)


def _quote_for_shell(word: str) -> str:
    return word if re.fullmatch(r"[A-Za-z0-9_./:@%+,=-]+|\$\w+", word) else '"' + re.sub(r'(["`\\])', r"\\\1", word) + '"'


def _mount_writable_paths(draft: ServiceDraft, argv: Sequence[str]) -> None:
    """Add volumes for the working directory and log directories, which the unit could write to without declaring them."""
    logs = [posixpath.dirname(match[0]) for word in argv if (match := re.search(r"/var/log/[\w.-]+/[\w./-]+$", word))]
    directory = draft.keys.get("working_dir", "").rstrip("/")
    paths = [path for path in dict.fromkeys([directory, *logs]) if path and path not in draft.keys.get("volumes", ())]
    if paths:
        draft.keys.setdefault("volumes", []).extend(paths)
        draft.note_decision("volumes", f"it can still write to {', '.join(paths)}; paths that it only reads need no volume")


def parse_time_span_minutes(text: str) -> float:
    """Convert a time span such as `1h 30min` to minutes. Return 0 if it is invalid."""
    if not text or re.sub(_TIME_SPAN_PART, "", text):
        return 0
    return sum(int(match[1]) * _MINUTES_BY_UNIT[match[2][:1]] for match in _TIME_SPAN_PART.finditer(text))


def _read_timer(draft: ServiceDraft, timer: UnitSettings) -> None:
    """Set `schedule` from a timer unit. Without a schedule, the service would be restarted every time it exits."""
    calendars: Sequence[str] = [value for _, key, value in timer if key == "OnCalendar"]
    spans = [
        (key, value)
        for _, key, value in timer
        if key in ("OnUnitActiveSec", "OnUnitInactiveSec") and parse_time_span_minutes(value)
    ]
    catch_up = any(key == "Persistent" and is_true(value) for _, key, value in timer)
    if calendars:
        draft.set_key("schedule", {"cron": calendars[0], "catch_up": True} if catch_up else calendars[0], "OnCalendar")
        draft.note_decision(
            "OnCalendar", f"{calendars[0]}: was in the host's time zone and is now in UTC; schedule accepts a time_zone"
        )
    elif spans:
        key, span = spans[0]
        step = min(_CRON_BY_INTERVAL, key=lambda interval: abs(interval - parse_time_span_minutes(span)))
        draft.set_key("schedule", _CRON_BY_INTERVAL[step], key)
        if step != parse_time_span_minutes(span):
            draft.note_decision(
                key, f"{span}: schedule does not support this interval; the closest is {_CRON_BY_INTERVAL[step]}"
            )
    else:
        draft.note_decision("Timer", "no supported trigger found; set schedule, or the service restarts every time it exits")
    if len(calendars) > 1:
        draft.note_unsupported("OnCalendar", f"only the first schedule is used; skipped {', '.join(calendars[1:])}")
    draft.note_ignored(*(key for _, key, _ in timer if key not in ("OnCalendar", "Persistent", *(key for key, _ in spans))))
