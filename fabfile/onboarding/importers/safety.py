"""Keep development settings out of production. `init` and `service.import` share these rules."""

from __future__ import annotations

import re

from ...config.yaml.interpolation import VariableLookup
from .model import ACCESS_KEYS, ProjectDraft, ServiceDraft
from .ports import format_port_list
from .values import try_interpolate

_MIN_SECRET_LENGTH = 16  # a shorter key or database password was probably typed by hand

# A prefix is allowed only from this list: STRIPE_SECRET_KEY or CLIENT_SECRET come from an external service.
_SIGNING_KEY = re.compile(
    r"((APP|DJANGO|FLASK|RAILS|SERVER|BACKEND)_)?(SECRET(_?KEY(_BASE)?|_TOKEN)?"
    r"|(SESSION|COOKIE|CSRF|WTF_CSRF|(NEXT_?|BETTER_)?AUTH|PAYLOAD|(ACCESS_|REFRESH_)?TOKEN"
    r"|(ADMIN_)?JWT(_ACCESS|_REFRESH)?(_TOKEN)?)_SECRET(_KEY)?|((SESSION|COOKIE|JWT)_)?SIGNING_KEY|(SESSION|COOKIE|JWT)_KEY)",
    re.IGNORECASE,
)
_DATABASE_PASSWORD = re.compile(r"(POSTGRES(QL)?|MYSQL|MARIADB|MONGO_INITDB)(_ROOT)?_PASSWORD|.*_REQUIREPASS")
_REPLACEMENT_REQUEST = re.compile(
    r"(?<![a-z])((change|replace)[\W_]?(me|this|it)|fill[\W_]?(me[\W_]?in|me|in|this)|fix[\W_]?me)(?![a-z])"
    r"|^(changeme|replace[_ -]with|your[_ -])|^<[\w -]+>$",
    re.IGNORECASE,
)
_PLACEHOLDER_PHRASE = re.compile(
    r"change[\W_]?(me|this|in)|insecure|placeholder|^\[.*\]$|^\{\{.*\}\}$|^\.\.\.$|x{6}|^(?P<repeated>\w)(?P=repeated)*$"
    r"|^(abc)?123[0-9]{0,7}$|0?123456789|(^|[\W_])(your|todo|dummy)([\W_]|$)"
    r"|^(?!.*[a-z0-9]{32}).*(passw[o0]rd|s[e3]cr[e3]t|example)",  # but not a real token, such as secret_<random>
    re.IGNORECASE,
)
_PLACEHOLDER_WORD = re.compile(
    r"((my|some|a|super|very|not|top|db|app|dev|development|local|test|testing|demo|sample|default|admin|root|user|guest|pass"
    r"|pwd|key|token|api|random|string|long|strong|secure|unsafe|value|here|foo|bar|qwerty|postgres|postgresql|mysql|mariadb"
    r"|mongo|redis|minio|rabbitmq)[\W_]*)+[0-9]{0,6}!?",
    re.IGNORECASE,
)
# Data stores, brokers, consoles and debuggers. Compose files publish them for development, often without a password.
_DATA_STORE_PORTS = (1433, 1521, 2181, 2379, 3306, 5432, 5672, 6379, 7687, 9042, 9092, 9200, 11211, 26257, 27017, 29092)
_DEVELOPMENT_PORTS = (*_DATA_STORE_PORTS, 1025, 5005, 5555, 8025, 9229, 9230, 15672)
_DATA_STORE_IMAGE = re.compile(r"redis|postgres|mysql|mariadb|mongo|cockroach")
_CONSOLE_IMAGE = re.compile(
    r"adminer(evo)?|phpmyadmin|(php)?pgadmin4?|pgweb|cloudbeaver|dbgate|mongo-express|redis-commander|redis-?insight"
    r"|kafka-ui|kafdrop|mailhog|mailpit|maildev|mailcatcher"
)
_DEBUG_VARIABLE = re.compile(r"(\w+_)?DEBUG(_MODE)?", re.IGNORECASE)
_NEGATED_VARIABLE = re.compile(r"(^|_)(NO|DISABLE|HIDE)_", re.IGNORECASE)
_DEBUG_OFF = {"1": "0", "true": "false", "True": "False", "TRUE": "FALSE", "yes": "no", "on": "off"}
_REFERENCE = re.compile(r"(?<!\$)\$\{(\w+)(:?[-?][^${}]*)?\}")
_PRODUCTION_DEFAULT = re.compile(r"\$\{\w+:?-production\}")
_MODE_VARIABLE = re.compile(r"(\w+_)?(ENV(IRONMENT)?|SETTINGS(_MODULE)?|CONFIG|MODE)")
_DEVELOPMENT_MODE = re.compile(r"(.*[._])?(dev|development|local)(config)?", re.IGNORECASE)


def is_placeholder(value: str) -> bool:
    """Return whether the value of a password or key is empty, well known, or asks to be replaced."""
    return not value or bool(
        requests_replacement(value) or _PLACEHOLDER_PHRASE.search(value) or _PLACEHOLDER_WORD.fullmatch(value)
    )


def requests_replacement(value: str) -> bool:
    """Return whether a value such as `fill-me-in` is unusable for any variable, and not only for a password."""
    return bool(_REPLACEMENT_REQUEST.search(value))


def well_known_names(project: ProjectDraft) -> frozenset[str]:
    """Return the names of the project's services and images."""
    return frozenset(name for draft in project.services for name in (draft.name, draft.image_name))


def is_guessable(value: str, names: frozenset[str]) -> bool:
    """Return whether a password is a placeholder, or one of the `well_known_names`."""
    return is_placeholder(value) or value.lower() in names


def is_weak(value: str) -> bool:
    """Return whether a value is unfit for a signing key or a database password."""
    return len(value) < _MIN_SECRET_LENGTH or is_placeholder(value)


def is_signing_key(variable: str) -> bool:
    """Return whether only the application itself must know the variable's value, so that any random value works."""
    return bool(_SIGNING_KEY.fullmatch(variable))


def is_database_password(draft: ServiceDraft, variable: str) -> bool:
    """Return whether the variable sets the password of the data store that the service runs."""
    is_own = variable.startswith(f"{draft.image_name.upper()}_") and "PASS" in variable
    return draft.is_database and (is_own or bool(_DATABASE_PASSWORD.fullmatch(variable)))


def internal_secrets(project: ProjectDraft, *, only_signing_keys: bool = False) -> set[str]:
    """Return the names of the secrets that only the project's services must know, so that any random value works."""
    names = set()
    for draft in project.services:
        is_database = draft.is_database and not only_signing_keys
        for variable, name in draft.keys.get("secrets", {}).items():
            if is_signing_key(variable) or (is_database and is_database_password(draft, variable)):
                names.add(name)
        for file, name in draft.keys.get("secret_files", {}).items():
            if is_signing_key(file.replace("-", "_")) or (is_database and "pass" in file.lower()):
                names.add(name)
    return names


def is_console(draft: ServiceDraft) -> bool:
    """Return whether the service is a web interface to a data store or to captured mail."""
    return bool(_CONSOLE_IMAGE.fullmatch(draft.image_name))


def close_development_access(draft: ServiceDraft) -> None:
    """Unpublish the ports of data stores, consoles and debuggers, and remove a console's unrestricted domains."""
    is_data_store = draft.is_database or (
        _DATA_STORE_IMAGE.search(draft.image_name) and any(p.container in _DATA_STORE_PORTS for p in draft.exposed_ports)
    )
    numbers = {port.container for port in draft.exposed_ports}
    development = [n for n in _DEVELOPMENT_PORTS if not {n - 1, n + 1} <= numbers]  # not by chance within a range
    closed = [
        port
        for port in draft.exposed_ports
        if port.public
        if is_console(draft) or (port.host not in (80, 443) and (is_data_store or port.container in development))
    ]
    if closed:
        draft.exposed_ports = [port.unpublished() if port in closed else port for port in draft.exposed_ports]
        ports = format_port_list(closed)
        draft.note_decision(
            "ports",
            f"{ports} was public and is now reachable only within the cluster. Set publish: {ports} to open it again",
        )
    routes = [route for route in (draft.keys, *draft.keys.get("routes", ())) if "domain" in route]
    if is_console(draft) and not all(any(map(route.get, ACCESS_KEYS)) for route in routes):
        for key in ("domain", "path", "strip", "routes", *ACCESS_KEYS):
            draft.keys.pop(key, None)
        draft.note_unsupported("domain", "a console must not be public; to serve it, set domain and allow_from")


def review_variables(draft: ServiceDraft, lookup: VariableLookup) -> None:
    """Turn off debug mode, and add steps for development modes and placeholders. Call it after extracting the secrets."""
    placeholders = {}

    def without_debug(text: str) -> str:
        return _REFERENCE.sub(lambda match: _debug_off(match[1], try_interpolate(match[0], lookup)) or match[0], text)

    for name, text, changed in draft.variables_and_build_args():
        value = str(try_interpolate(text, lookup))
        if (corrected := _debug_off(name, value) or without_debug(text)) != text:
            changed[name] = corrected
            draft.note_decision("environment", f"{name} turned on debug mode, which can show code and settings to visitors")
        elif _MODE_VARIABLE.fullmatch(name) and _DEVELOPMENT_MODE.fullmatch(value) and not draft.is_database:
            if _PRODUCTION_DEFAULT.fullmatch(text) or (changed is draft.env and name in ("NODE_ENV", "RAILS_ENV")):
                changed[name] = "production"
            else:
                place = "" if changed is draft.env else " under build.args"
                draft.steps.append(f"Set {name}{place} for production: {value} can show code and settings to visitors")
        elif requests_replacement(value):
            placeholders[name] = value
    for key in ("args", "entrypoint", "release"):
        if isinstance(argv := draft.keys.get(key), list):
            draft.keys[key] = [without_debug(word) for word in argv]
    if placeholders:
        draft.steps.append(f"Replace the placeholder in {', '.join(placeholders)}")


def _debug_off(name: str, value: str) -> str:
    """Return the value for production if this one turns on a debug mode, or else an empty string."""
    if _DEBUG_VARIABLE.fullmatch(name) and not _NEGATED_VARIABLE.search(name):
        return _DEBUG_OFF.get(value, "")
    return "production" if (name, value) == ("FLASK_ENV", "development") else ""
