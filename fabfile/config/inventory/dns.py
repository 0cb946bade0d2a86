"""Declare and validate the `dns` key of hosts.yml, and the public addresses of a host."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Mapping
from typing import Any

from voluptuous import Invalid

from nexus_agents.protocol.dns import CLOUDFLARE_MIN_TTL, DEFAULT_TTL, TSIG_ALGORITHMS, DnsProvider, DnsSettings, zone_of

from ...common.errors import InputError, ValidationError
from ...common.formatting import quote_value
from ..model.cluster import Cluster
from ..model.secrets import Secrets
from ..yaml import validators
from ..yaml.schema import Key, MessageOnlyError, schema_for_keys, validator
from .alerts import SECRET_REFERENCE, validate_secret_reference

_STRING_LIST = {"type": "array", "items": {"type": "string"}, "minItems": 1}
_NAME = r"[A-Za-z0-9_-]{1,63}(?:\.[A-Za-z0-9_-]{1,63})*\.?"
_HIDDEN_DIRECTORIES = ("/home/", "/root/", "/tmp/", "/var/tmp/")  # noqa: S108 (hidden by nexus-records.service, not used)
_validate_ttl = validators.duration_validator(1, 600)  # draining a load balancer takes this long


@validator({"anyOf": [{"type": "string"}, _STRING_LIST]}, "an IP address, or a list such as an IPv4 and an IPv6 address")
def validate_public_addresses(value: object) -> tuple[str, ...]:
    """Accept an IP address or a list of them."""
    items = value if isinstance(value, list) and value else [value]
    return tuple(dict.fromkeys(map(validators.validate_endpoint_address, items)))


def _validate_names(value: object, pattern: str) -> tuple[str, ...]:
    if not (isinstance(value, list) and value and all(isinstance(n, str) and re.fullmatch(pattern, n) for n in value)):
        raise Invalid("is not a list of DNS names, such as [example.org]")
    return tuple(sorted({name.lower().removesuffix(".") for name in value}))


@validator(_STRING_LIST, "a list of DNS names")
def _validate_zones(value: object) -> tuple[str, ...]:
    return _validate_names(value, _NAME)


@validator(_STRING_LIST, "a list of domains, as written in services.yml")
def _validate_domains(value: object) -> tuple[str, ...]:
    return _validate_names(value, rf"(?:\*\.)?{_NAME}")


@validator(validators.STRING_JSON_SCHEMA, "`HOST`, `HOST:PORT` or `[IPV6]:PORT`")
def _validate_server(value: object) -> tuple[str, int]:
    text = validators.validate_string(value)
    if address := validators.normalize_ip(text):
        return address, 53
    match = re.fullmatch(rf"(?:({_NAME})|\[(.+)\])(?::([0-9]{{1,5}}))?", text)
    if match and (host := match[1] or validators.normalize_ip(match[2])) and 0 < (port := int(match[3] or 53)) < 65536:
        return host, port
    raise Invalid("is not a DNS server such as ns1.example.org or 203.0.113.53:5353")


@validator({"type": "string", "pattern": f"^({_NAME})$", "maxLength": 253}, "")
def _validate_key_name(value: object) -> str:
    if not (isinstance(value, str) and len(value) <= 253 and re.fullmatch(_NAME, value)):
        # The value may be the key itself, so it is not shown.
        raise MessageOnlyError("must be the name of the TSIG key, such as nexus; `secret` refers to its value")
    return value


@validator({"enum": list(TSIG_ALGORITHMS)}, ", ".join(f"`{name}`" for name in TSIG_ALGORITHMS))
def _validate_algorithm(value: object) -> str:
    if value not in TSIG_ALGORITHMS:
        raise Invalid(f"is not one of {', '.join(TSIG_ALGORITHMS)}")
    return str(value)


@validator(_STRING_LIST, "a list: a program on the managers, and its arguments")
def _validate_command(value: object) -> tuple[str, ...]:
    if not (isinstance(value, list) and value and all(isinstance(word, str) and "\0" not in word for word in value)):
        raise Invalid("is not a list of strings, such as [/usr/local/bin/move-ip]")
    if not re.fullmatch(r"/.+|[^/\s]+", value[0]):
        raise MessageOnlyError("must start with the name or the absolute path of a program on the managers")
    if hidden := next(filter(value[0].startswith, _HIDDEN_DIRECTORIES), None):
        raise MessageOnlyError(f"the hook's sandbox hides {hidden}; install the program in /usr/local/bin")
    if any(map(SECRET_REFERENCE.search, value)):
        raise MessageOnlyError("must not contain a secret, which `ps` would show; set `secret` and read $NEXUS_DNS_SECRET")
    return tuple(value)


def _required(name: str, validate: Any, doc: str) -> Key:
    return Key(name, validate, doc, "required", f"is required: {doc}")


def _provider_key(provider: DnsProvider, doc: str, *keys: Key) -> Key:
    return Key(provider.value, schema_for_keys(keys), doc, "none", keys=keys)


_DNS_KEYS = (
    _provider_key(
        DnsProvider.RFC2136,
        "send dynamic updates to a server such as Knot or BIND",
        _required("server", _validate_server, "the zones' primary server, which the managers reach over TCP"),
        _required("key", _validate_key_name, "the name of the TSIG key"),
        _required("secret", validate_secret_reference, "the TSIG key, in base64"),
        Key("algorithm", _validate_algorithm, "the algorithm of the TSIG key", f"`{TSIG_ALGORITHMS[0]}`"),
    ),
    _provider_key(
        DnsProvider.CLOUDFLARE,
        "use Cloudflare's API; untested against the real service",
        _required("token", validate_secret_reference, "an API token that may edit the zones' DNS records"),
    ),
    _provider_key(
        DnsProvider.HOOK,
        "run a command, for another provider or a floating IP",
        _required("command", _validate_command, "the command that runs on the primary's host after each change"),
        Key("secret", validate_secret_reference, "a credential, which the command gets as `$NEXUS_DNS_SECRET`", "none"),
    ),
    Key("zones", _validate_zones, "the zones in which the services' domains get records", "required, except with `hook`"),
    Key("adopt", _validate_domains, "the domains whose existing A and AAAA records the cluster takes over", "none"),
    Key(
        "adopt_from",
        validators.pattern_validator(
            r"[\w.-]+/[0-9]+", "an owner and epoch from `status`, such as prod-1f0c52a9be47/7", 255
        ),
        "the `OWNER/EPOCH` of a former cluster whose records this one takes over, as `status` reports it",
        "none",
    ),
    Key("ttl", _validate_ttl, "how long clients cache a record", f"{DEFAULT_TTL} s; {CLOUDFLARE_MIN_TTL} s with Cloudflare"),
)
DNS_KEY = Key(
    "dns",
    schema_for_keys(_DNS_KEYS),
    "enables [DNS failover](../guides/high-availability.md#set-up-dns-failover); "
    "requires exactly one of the three providers",
    "you manage the DNS records",
    keys=_DNS_KEYS,
)


def find_dns_errors(config: Any) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (path below `dns`, message) for each error that involves several keys. Assumes that each key is valid."""
    if not isinstance(config, dict):
        return
    if sum(provider in config for provider in DnsProvider) != 1:
        yield (), f"needs exactly one of {', '.join(DnsProvider)}"
    elif "zones" not in config and DnsProvider.HOOK not in config:
        yield (), "needs the zones to update, such as zones: [example.org]"
    if DnsProvider.CLOUDFLARE in config and _validate_ttl(config.get("ttl", CLOUDFLARE_MIN_TTL)) < CLOUDFLARE_MIN_TTL:
        yield ("ttl",), f"must be at least {CLOUDFLARE_MIN_TTL} s with Cloudflare"
    if DnsProvider.HOOK in config:
        for key in sorted(config.keys() & {"adopt", "adopt_from"}):
            yield (key,), "has no effect with a hook, which decides what it changes"
    elif "adopt" in config and "zones" in config:
        for domain in _validate_domains(config["adopt"]):
            if not zone_of(domain, _validate_zones(config["zones"])):
                yield ("adopt",), f"{domain} is not in any of the zones"


def build_dns_settings(config: Mapping[str, Any]) -> DnsSettings:
    """Build the settings from the validated `dns` value. See `Cluster.dns` for the fields that a deploy completes."""
    provider = next(provider for provider in DnsProvider if provider in config)
    entry = config[provider]
    server, port = entry.get("server", ("", 53))
    return DnsSettings(
        provider=provider,
        owner="",
        zones=config.get("zones", ()),
        ttl=round(config.get("ttl", CLOUDFLARE_MIN_TTL if provider is DnsProvider.CLOUDFLARE else DEFAULT_TTL)),
        adopt=config.get("adopt", ()),
        adopt_from=config.get("adopt_from", ""),
        secret=entry.get("secret") or entry.get("token", ""),
        server=server,
        port=port,
        key_name=entry.get("key", ""),
        key_algorithm=entry.get("algorithm", TSIG_ALGORITHMS[0]),
        command=entry.get("command", ()),
    )


def dns_secret_names(cluster: Cluster) -> tuple[str, ...]:
    """Return the name of the secret that `dns` refers to, if there is one."""
    return tuple(SECRET_REFERENCE.findall(cluster.dns.secret)) if cluster.dns else ()


def read_dns_secret(cluster: Cluster, secrets: Secrets | None) -> str:
    """Return the provider's credential, or "" if it needs none. Raises InputError if it is not set or is malformed."""
    if not (cluster.dns and cluster.dns.secret):
        return ""
    [name] = dns_secret_names(cluster)
    stored = secrets.services.values.get(name) if secrets and secrets.services else None
    value = stored.value.strip() if stored else ""
    if problem := _credential_problem(cluster.dns.provider, value):
        error = ValidationError(("dns", cluster.dns.provider.value), f"the secret {quote_value(name)} {problem}")
        raise InputError([error.render(cluster.source.name)], f"inv secrets.set {name}")
    return value


def _credential_problem(provider: DnsProvider, value: str) -> str:
    if not value:
        return "is not set"
    if provider is DnsProvider.CLOUDFLARE and not re.fullmatch(r"[!-~]+", value):
        return "is not an API token: it contains spaces or special characters"
    if provider is DnsProvider.RFC2136:
        try:
            base64.b64decode(value, validate=True)
        except ValueError:
            return "is not base64; store only the `secret` value of the TSIG key"
    return ""
