"""Suggest replacements for unknown keys and for the syntax of other tools.

People often use keys from Compose, Kamal, Nomad or systemd in services.yml. Only unknown keys are looked up, and a
replacement is suggested only if it is a valid key. This module also recognizes whole files in another tool's format.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from ...common.formatting import quote_value

UNKNOWN_KEY_MESSAGE = "unknown key"

_RESTART_EXPLANATION = "a service is always restarted when it exits"

_KAMAL_TOP_KEYS = {"image", "servers", "registry", "proxy", "accessories", "builder"}
_COMPOSE_TOP_KEYS = {"version", "name", "volumes", "secrets", "configs", "include"}
_IMPORT_HINT = "convert it with inv service.import FILE"


def suggested_name(name: str) -> str:
    """Derive a valid service name from `name`. Returns an empty string if there is no better name."""
    if any(letter.isalpha() and not letter.isascii() for letter in name):
        return ""  # dropping non-ASCII letters would leave an unrecognizable name
    suggestion = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")[:40].strip("-")
    return suggestion if suggestion != name else ""


def suggest_service_name(name: str) -> str:
    """Return a message suffix such as `; use hello-world`, or an empty string if there is no better name."""
    suggestion = suggested_name(name)
    return f"; use {quote_value(suggestion)}" if suggestion else ""


@dataclass(frozen=True, slots=True)
class KeySuggestions:
    """Advice for keys from other tools.

    Attributes:
        replacements: Maps a foreign key to advice that starts with the equivalent key.
        unsupported: Maps a foreign key to the reason why there is no equivalent.
    """

    replacements: Mapping[str, str]
    unsupported: Mapping[str, str]

    def suggest(self, key: str, known: Sequence[str]) -> str:
        """Return the error message for an unknown key, or an empty string if there is no suggestion."""
        if suggestion := self._exact_suggestion(key, known):
            return suggestion
        if similar := get_close_matches(key[:100], known, 1, 0.75):
            return f"{UNKNOWN_KEY_MESSAGE}; did you mean {similar[0]}?"
        foreign = get_close_matches(key[:100], [*self.replacements, *self.unsupported], 1, 0.85)
        return self._exact_suggestion(foreign[0], known) if foreign else ""

    def _exact_suggestion(self, key: str, known: Sequence[str]) -> str:
        if key in self.unsupported:
            return f"unsupported key: {self.unsupported[key]}"
        replacement = self.replacements.get(key, "")
        return f"{UNKNOWN_KEY_MESSAGE}; use {replacement}" if re.split("[:, ]", replacement)[0] in known else ""


def _with_known_keys(suggestions: KeySuggestions) -> Callable[[str, Sequence[str]], str]:
    """Build a suggester that falls back to listing the valid keys. Use it where there are only a few."""

    def suggest(key: str, known: Sequence[str]) -> str:
        return suggestions.suggest(key, known) or f"{UNKNOWN_KEY_MESSAGE}; valid keys: {', '.join(known)}"

    return suggest


def _expand_aliases(groups: Mapping[str, str]) -> dict[str, str]:
    return {key: advice for aliases, advice in groups.items() for key in aliases.split()}


SERVICE_SUGGESTIONS = KeySuggestions(
    _expand_aliases(
        {
            "environment Environment envs": "env",
            "EnvironmentFile env_files": "env_file",
            "healthcheck health_check health checks": "check",
            "cmd ExecStart exec run": "command",
            "arguments": "args",
            "mem_limit mem MemoryMax MemoryLimit memory_limit": "memory",
            "cpus CPUQuota cpu_limit": "cpu",
            "TasksMax pids max_pids": "pids_limit",
            "deploy resources": "replicas, memory and cpu, each as a key of the service",
            "scale count instances": "replicas",
            "stop_grace_period TimeoutStopSec kill_timeout": "stop_timeout",
            "After Requires Wants needs": "depends_on",
            "update_config order strategy": "update: start-first or update: stop-first",
            "failure_action rollback_config auto_rollback": "auto_revert",
            "sticky_sessions session_affinity": "sticky",
            "restart_after check_restart": "check: {…, restart_after: 2m}",
            "host": "domain for a DNS name, or labels to select the hosts that can run the service",
            "hosts machines servers x-machines placement constraint constraints node_selector": "labels",
            "proxy x-caddy": "domain, path, headers and timeout, each as a key of the service",
            "path_prefix": "path",
            "response_timeout": "timeout",
            "expose app_port": "port",
            "container_port": "target_port",
            "User": "user",
            "Group group": "user: USER:GROUP",
            "network_mode": "network: host or network: none; remove any other mode",
            "container_name links alias": "aliases for additional DNS names of a service",
            "internal": "networks, and declare the network with internal: true at the top level",
            "volume mounts binds directories": "volumes",
            "secret": "secrets",
            "configs config": "files",
            "workdir WorkingDirectory": "working_dir",
            "x-ports": "publish",
            "capabilities": "cap_add",
            "add_host add-host hostAliases": "extra_hosts",
            "nameservers dns_servers": "dns",
            "SupplementaryGroups groups": "group_add",
            "pull_policy force_pull imagePullPolicy": "pull",
            "dockerfile builder": "build",
            "pre_deploy x-pre_deploy before_deploy migrate": "release",
            "domains server_name": "domain",
            "strip_path_prefix strip_prefix": "strip",
            "max_request_body max_request_body_size client_max_body_size buffering": "max_body",
            "basicauth auth htpasswd": "basic_auth",
            "forwardauth auth_request": "forward_auth",
            "ipallowlist ipwhitelist allowed_ips": "allow_from",
            "encode gzip compression": "compress",
            "certificate ssl_certificate": "tls",
            "error_pages error_pages_path": "maintenance for a custom page",
            "periodic cron OnCalendar timer": "schedule",
            "catch_up Persistent": "schedule: {cron: …, catch_up: true}",
            "time_zone timezone": "schedule: {cron: …, time_zone: …} for a job, or TZ under env for a program",
            "start_period": "check: {…, start_period: 2m}",
            "asset_path": "assets",
            "try_files fallback single_page_application": "spa",
            "public_dir document_root webroot file_server": "static",
        }
    ),
    _expand_aliases(
        {
            "restart Restart restart_policy RestartSec": _RESTART_EXPLANATION,
            "logging log_driver": "output goes to the journal, which limits its size; view it with inv service.logs",
            "options": "each container option is a separate key",
            "extends": "use YAML anchors and merge keys: <<: *name",
            "profiles": "to disable a service, set replicas: 0",
            "platform": "each worker pulls the image for its own architecture",
            "privileged": "it gives a container control of its host; list what it needs under cap_add and devices",
            "security_opt": "every container runs with no-new-privileges and Docker's default profiles",
            "mem_reservation": "memory is not reserved; use memory to set a limit",
            "tty stdin_open": "a service has no terminal",
            "ssl https": "the load balancers serve HTTPS for every domain",
            "hooks": "use release to run a command before a new version; run other hooks before or after inv deploy",
            "registry": "configure registries and their passwords under registries in hosts.yml",
        }
    ),
)
CHECK_SUGGESTIONS = KeySuggestions(
    _expand_aliases(
        {
            "path url uri endpoint http_get": "http: /PATH",
            "test cmd command script": "exec",
            "grace grace_period start_grace initial_delay": "start_period",
            "period": "interval",
            "retries": "restart_after, the time for which the check may fail",
        }
    ),
    _expand_aliases(
        {
            "port": "a check always uses the service's port",
            "type": "use http: /PATH, tcp: true or ttl: true",
            "disable": "use ttl: true to check only that the process is running",
        }
    ),
)
TOP_LEVEL_SUGGESTIONS = KeySuggestions(
    {},
    _expand_aliases(
        {
            "version": "remove it",
            "name": "use app for the name of the application",
            "include": "all services must be in one file",
        }
    ),
)

suggest_check_key = _with_known_keys(CHECK_SUGGESTIONS)


def suggest_service_key(key: str, known: Sequence[str]) -> str:
    """Return the error message for an unknown key of a service, or an empty string if there is no suggestion."""
    suggestion = SERVICE_SUGGESTIONS.suggest(key, known)
    return (
        f"{UNKNOWN_KEY_MESSAGE}; x-… keys are only allowed at the top level"
        if not suggestion and key[:2] == "x-"
        else suggestion
    )


def top_level_suggester(service_keys: Sequence[str]) -> Callable[[str, Sequence[str]], str]:
    """Build the suggester for top-level keys. A service key at the top level is probably indented incorrectly."""
    fallback = _with_known_keys(TOP_LEVEL_SUGGESTIONS)

    def suggest(key: str, known: Sequence[str]) -> str:
        return f"{UNKNOWN_KEY_MESSAGE} here; move it under a service" if key in service_keys else fallback(key, known)

    return suggest


def detect_other_format(document: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return (message, hint) if a document without `services` looks like another tool's file, or None."""
    if "services" in document or not document:
        return None
    if "service" in document and _KAMAL_TOP_KEYS & document.keys():
        hint = "use services: NAME: {image: …, port: …, domain: …}, where Kamal's keys get suggested replacements"
        return "looks like a Kamal deploy.yml", f"{hint}; or {_IMPORT_HINT}"
    if "app" not in document and all(
        isinstance(line, str) and re.fullmatch(r"[A-Za-z0-9_-]+", name) for name, line in document.items()
    ):
        return "looks like a Procfile", f"indent its lines under services:, or {_IMPORT_HINT}"
    return None


def compose_file_hint(document: Mapping[str, Any]) -> str:
    """Return a prefix for the hint if the document looks like a Compose file, or an empty string."""
    return f"this looks like a Compose file: {_IMPORT_HINT}; " if _COMPOSE_TOP_KEYS & document.keys() else ""
