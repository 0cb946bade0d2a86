"""Replace passwords in imported variables and arguments with secrets.

A secret is referenced by name under `secrets`, and its value is never written to the output. These count as secrets:

- a variable with a name such as DB_PASSWORD, or one that interpolates such a variable
- the password in a URL (the rest of the URL stays in `env`)
- a long random string
- an argument such as `--requirepass X`
- a mounted file such as `.env` or `.htpasswd`, which moves to `secret_files`
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from functools import partial

from ...config.services.keys.secrets import decode_secret
from ...config.yaml.interpolation import VariableLookup
from .model import ProjectDraft, ProjectFiles, ServiceDraft
from .published import PublishedValues, is_public
from .safety import (
    internal_secrets,
    is_database_password,
    is_guessable,
    is_placeholder,
    is_signing_key,
    is_weak,
    requests_replacement,
    well_known_names,
)
from .values import escape_interpolation, single_variable_name, try_interpolate
from .writer import secret_names

_SECRET_NAME = re.compile(
    r"(.*[_.-])?([A-Z0-9]*(PASS(WORD|WD|PHRASE|CODE)?|PWD|SECRETS?|TOKEN|CREDENTIALS?"
    r"|(API|APP|AUTH|ACCESS|SECRET|PRIVATE|MASTER|LICENSE|ENCRYPTION|SIGNING|SHARED)KEY)|PSK|PIN"
    r"|(API|AUTH|ACCESS|BOT)_TOKENS|PW|DSN|SALT|JWT|KEYS?|KEY_BASE)"
    r"([_-]?([0-9]+|HASH|BASE64|VALUE))?|(.*_)?PASS(WORD|WD)?_(ADMIN|ROOT|USER|DB|PROD(UCTION)?)",
    re.IGNORECASE,
)
# Names whose value is not the password of another service in the project, even if both have the same placeholder.
_STANDALONE_NAME = re.compile(
    r"(?!(.*_)?(DB|DATABASE|POSTGRES|MYSQL|MARIADB|MONGO(DB)?|REDIS|MINIO|S3|AWS)_)"
    r"(.*(ADMIN|SUPERUSER|SMTP|MAIL).*|.*(KEY|KEY_BASE|TOKEN|SECRET|SALT|DSN))",
    re.IGNORECASE,
)
_IDENTIFIER_NAME = re.compile(r"(.*_)?(USER|USERNAME|NAME|DB|DATABASE)", re.IGNORECASE)
_DATABASE_URL_NAME = re.compile(
    r"(.*_)?(DATABASE|DB|POSTGRES(QL)?|PG|MYSQL|MONGO(DB)?|AMQP|RABBITMQ|SMTP)_(URL|URI)", re.IGNORECASE
)
_NON_SECRET_NAME = re.compile(
    r"(.*_)?(ALLOW|RANDOM|REQUIRE|ENABLE|USE|PUBLIC|PUBLISHABLE|MAX|MIN)_.*"
    r"|(.*_)?(SITE|PRIMARY|SORT|CACHE)_(?!.*(PASS|PWD|SECRET|TOKEN)).*",
    re.IGNORECASE,
)
_NON_SECRET_VALUE = re.compile(r"|true|false|yes|no|on|off|none|null", re.IGNORECASE)
_FILE_PATH = re.compile(r"/[^=+]*|.*\.(pem|key|crt|json)")
_URL_WITH_PASSWORD = re.compile(r"([a-z][a-z0-9+.-]*://[^\s:/@]*:)([^\s@]+)(@)", re.IGNORECASE)
_DATABASE_URL = re.compile(r"(postgres(ql)?|mysql2?|mariadb|rediss?|amqps?|mongodb|smtps?)(\+[a-z0-9]+)?://", re.IGNORECASE)
_VARIABLE = re.compile(r"(?<!\$)\$\{([A-Za-z_][A-Za-z0-9_]*)[^}]*\}")
_INLINE_CREDENTIAL = re.compile(
    r"(pass(word|wd|phrase)?|pwd|secret|token|key)[\"']?\s*[=:]\s*[\"']?[^\s\"'&;\0]", re.IGNORECASE
)
_LOGIN_NAME = re.compile(r"(.*_)?(AUTH|LOGIN|USERS)", re.IGNORECASE)
_LOGIN = re.compile(r"[\w.@-]+[:/](?!/)\S+")  # a user and a password
_PASSWORD_SETTING = re.compile(r"(?<![a-z])(password|pwd)=[^\s;&$]", re.IGNORECASE)  # as in a connection string
_PEM_START = "-----BEGIN"
_SECRET_FILE_SUFFIXES = (".key", "key.pem", ".env", ".htpasswd")
_MIN_KNOWN_LENGTH = 8
_PUBLISHED_HINT = "use a new value: the old one is published in {}"
_SECRET_MARKER = "\0"
_LONG_TOKEN = re.compile(r"[A-Za-z0-9+=]{24,}")
_SECRET_OPTION = re.compile(
    r"--?[a-z0-9-]*(pass(word|wd|phrase)?|masterauth|secret|token|api-?key|access-?key)", re.IGNORECASE
)
_SHELL_VALUE = r"(?P<value>\"[^\"]*\"|'[^']*'|[^\s\"';|&]+)"
_SECRETS_IN_SCRIPT = (
    re.compile(rf"(?P<option>{_SECRET_OPTION.pattern})[= ]+{_SHELL_VALUE}", re.IGNORECASE),
    re.compile(rf"(\b(mysql|mariadb)[a-z-]*( [^;|&\n]*?)? -p|\bredis-cli( [^;|&\n]*?)? -a +){_SHELL_VALUE}"),
    re.compile(rf"\b(?P<option>[A-Z_]*(PASSWORD|_PWD|CLI_AUTH))=(?![\"']?`){_SHELL_VALUE}"),
)
_COMPLETE_QUOTE = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)  # a shell escape or a closed quote
_SHELLS = ("sh", "bash", "ash", "dash", "/bin/sh", "/bin/bash", "/bin/ash")
_MYSQL_PROGRAM = re.compile(r"(.*/)?(mysql|mariadb)[a-z-]*")


def is_secret(name: str, value: str) -> bool:
    """Return whether a variable looks like a password or key, based on its name and value."""
    if _NON_SECRET_VALUE.fullmatch(value):
        return not value and is_signing_key(name)
    if value.startswith("/run/secrets/"):
        return False
    has_secret_name = _SECRET_NAME.fullmatch(name) and not _NON_SECRET_NAME.fullmatch(name)
    if has_secret_name and ("PASS" in name.upper() or not _FILE_PATH.fullmatch(value)):
        return True
    return _contains_secret(value) or bool(_LOGIN_NAME.fullmatch(name) and _LOGIN.fullmatch(value))


def _contains_secret(value: str) -> bool:
    return bool(_URL_WITH_PASSWORD.search(value) or _PEM_START in value or _references_secret(value) or _looks_random(value))


def _looks_random(value: str) -> bool:
    """Return whether the value contains a long mix of letters and digits, like a generated key."""
    return any(sum(map(str.isdigit, run)) > 2 and sum(map(str.isalpha, run)) > 2 for run in _LONG_TOKEN.findall(value))


def _references_secret(value: str) -> bool:
    """Return whether the value interpolates a variable whose name suggests a secret."""
    return any(_SECRET_NAME.fullmatch(name) and not _NON_SECRET_NAME.fullmatch(name) for name in _VARIABLE.findall(value))


def extract_secrets(project: ProjectDraft, project_files: ProjectFiles, lookup: VariableLookup) -> None:
    """Move every secret out of the services' variables and arguments, and reference it under `secrets`.

    Args:
        lookup: The operator's variables. A variable with a harmless name may expand to a URL that contains a password.
    """
    _extract_secret_files(project, project_files)
    published = PublishedValues(project, project_files, lookup)
    names = _SecretNames(project, published, lookup)
    for draft in project.services:
        # A weak database password will be replaced, so a URL from `.env` must refer to it, and not contain a copy.
        for variable, value in draft.env.items():
            url = try_interpolate(value, lookup) if single_variable_name(value) else ""
            if (match := _URL_WITH_PASSWORD.search(url)) and _percent_decode(match[2]) in names.weak_database_passwords:
                draft.env[variable] = escape_interpolation(url)
    candidates = [
        (draft, variable, value)
        for draft in project.services
        for variable, value in draft.env.items()
        if is_secret(variable, value)
        or is_secret(variable, try_interpolate(value, lookup))
        or _is_unset_database_url(value, lookup)
    ]
    # The first variable with a value names the secret. Prefer whole-value secrets, then upper-case names
    # (POSTGRES_PASSWORD over gitea__PASSWD).
    for draft, variable, value in sorted(
        candidates, key=lambda item: (_has_embedded_secret(*item[1:]), not item[1].isupper())
    ):
        if not _extract_embedded_secrets(draft, variable, value, names):
            _extract_from_variable(draft, variable, value, names)
    for draft in project.services:
        draft.rewrite_env(lambda _, value: names.replace_in_connection_string(value))
        for variable, value in draft.variables.items():
            resolved = try_interpolate(value, lookup)
            has_password = names.contains_known_secret(value) or _PASSWORD_SETTING.search(resolved)
            if has_password and not requests_replacement(value):
                _extract_from_variable(draft, variable, value, names)
    for draft in project.services:
        for key in ("args", "command", "entrypoint", "release"):
            if key in draft.keys:
                draft.keys[key] = _extract_from_argv(draft, draft.keys[key], names, key)
        check = draft.keys.get("check")
        if isinstance(check, dict) and "exec" in check:
            check["exec"] = _extract_from_argv(draft, check["exec"], names, "check")
    names.note_shared_values()
    _describe_values(project, project_files, published, lookup)


def _extract_secret_files(project: ProjectDraft, project_files: ProjectFiles) -> None:
    """Move the mounted files with credentials from `files` to `secret_files`, which the vault holds."""
    taken = set(secret_names(project))
    names: dict[str, str] = {}  # by path
    for draft in project.services:
        for entry in list(draft.keys.get("files", ())):
            path, _, target = entry.removesuffix(":exec").partition(":")
            if not path.endswith(_SECRET_FILE_SUFFIXES) or not (text := _read_secret_file(path, project_files)):
                continue
            is_tracked = project_files.is_tracked(path)
            if is_tracked and path.endswith(".env") and not (_INLINE_CREDENTIAL.search(text) or _contains_secret(text)):
                continue  # committed defaults
            if path not in names:
                name = "FILE_" + re.sub(r"[^A-Z0-9]+", "_", path.upper()).strip("_")
                while name in taken:
                    name += "_2"
                taken.add(name)
                names[path], project.secret_paths[name], project.secrets[name] = name, path, f"--file {shlex.quote(path)}"
                if not is_tracked:
                    project.plain_secrets.add(name)
            draft.keys.setdefault("secret_files", {})[target] = names[path]
            if "\n" in text and "user" not in draft.keys:
                draft.note_decision("secret_files", f"set user if the image switches users before it reads {target}")
            draft.keys["files"] = [other for other in draft.keys["files"] if other != entry]
            if not draft.keys["files"]:
                del draft.keys["files"]


def _read_secret_file(path: str, project_files: ProjectFiles) -> str:
    """Return the text of a file, or an empty string if a secret cannot hold it."""
    try:
        return decode_secret(project_files.read(path))
    except OSError, ValueError:
        return ""


def _describe_values(
    project: ProjectDraft, project_files: ProjectFiles, published: PublishedValues, lookup: VariableLookup
) -> None:
    """Add a hint to each secret whose value in the input must not be reused, or is easy to overlook."""
    internal, known_names = internal_secrets(project), well_known_names(project)
    for name, text in project.secret_values.items():
        value = try_interpolate(text, lookup)
        if (variable := single_variable_name(text)) and value == text:
            continue
        if _PEM_START in value and is_public(name, value):
            project.secrets[name] = "its value has several lines: use --file"
        elif name in internal and is_weak(value):
            project.secrets[name] = "use a new random value: the old one is short or well known"
        elif is_guessable(value, known_names) and "://" not in value:
            project.secrets[name] = "use a new value: the old one is a placeholder"
        elif variable and not lookup(variable):
            file = published.find(name, text)
            project.secrets[name] = (
                _PUBLISHED_HINT.format(file) if file else f"the old value is the default of {variable} in the input"
            )
    for name, path in project.secret_paths.items():
        if project_files.is_tracked(path):
            project.secrets[name] = _PUBLISHED_HINT.format(path)


def _is_unset_database_url(value: str, lookup: VariableLookup) -> bool:
    """Return whether the value is an unset database URL variable. Most such URLs contain a password."""
    name = single_variable_name(value)
    return bool(name and _DATABASE_URL_NAME.fullmatch(name) and lookup(name) is None)


def _extract_embedded_secrets(draft: ServiceDraft, variable: str, value: str, names: _SecretNames) -> bool:
    """Replace the secrets inside a variable's value with references. Return False if that would leave a secret in it."""
    if not _has_embedded_secret(variable, value) or _has_remaining_secret(
        try_interpolate(_replace_with_references(draft, variable, value), names.lookup)
    ):
        return False
    draft.env[variable] = _replace_with_references(draft, variable, value, names)
    return True


def _has_embedded_secret(variable: str, value: str) -> bool:
    """Return whether only part of the value is secret. A variable that is named like a password is secret as a whole."""
    if "://" not in value and _SECRET_NAME.fullmatch(variable):
        return False
    return bool(_URL_WITH_PASSWORD.search(value) or _references_secret(value)) and single_variable_name(value) is None


def _has_remaining_secret(rest: str) -> bool:
    """Return whether a text still contains a secret after the known ones were replaced with `_SECRET_MARKER`."""
    return _contains_secret(rest.replace(_SECRET_MARKER, "")) or bool(_INLINE_CREDENTIAL.search(rest))


def _replace_with_references(draft: ServiceDraft, variable: str, value: str, names: _SecretNames | None = None) -> str:
    """Replace secret variables and URL passwords with `${secret:NAME}`, or with `_SECRET_MARKER` if `names` is None."""

    def reference(name: str, secret: str, encoding: str = "") -> str:
        return f"${{secret:{names.name_for(name, secret, draft.name)}{encoding}}}" if names else _SECRET_MARKER

    def replace_variable(match: re.Match[str]) -> str:
        secret = match[0] if single_variable_name(match[0]) else f"${{{match[1]}}}"
        return reference(match[1], secret) if _references_secret(match[0]) else match[0]

    def replace_url_password(match: re.Match[str]) -> str:
        if source_variable := single_variable_name(match[2]):
            return f"{match[1]}{reference(source_variable, match[2])}{match[3]}"
        if "$" in match[2]:
            return match[0]
        password = _percent_decode(match[2])
        suggested_name = re.sub(r"(_?(URL|URI|DSN))?$", "_PASSWORD", re.sub(r"\W+", "_", variable.upper()), count=1)
        encoding = "" if re.fullmatch(r"[\w.~-]+", password, re.ASCII) else ":url"
        return f"{match[1]}{reference(suggested_name, escape_interpolation(password), encoding)}{match[3]}"

    return _URL_WITH_PASSWORD.sub(replace_url_password, _VARIABLE.sub(replace_variable, value))


def _percent_decode(text: str) -> str:
    """Decode URL escapes: `p%40ss` becomes `p@ss`."""
    return re.sub(rb"%([0-9A-Fa-f]{2})", lambda match: bytes([int(match[1], 16)]), text.encode()).decode(errors="replace")


def _extract_from_variable(draft: ServiceDraft, variable: str, value: str, names: _SecretNames) -> None:
    draft.env.pop(variable, None)
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", variable):
        problem = f"{variable} contains a secret, but is not a valid name for a secret variable"
        draft.note_unsupported("environment", problem, required=True)
        return
    draft.keys.setdefault("secrets", {})[variable] = names.name_for(variable, value, draft.name)


def _extract_from_argv(draft: ServiceDraft, argv: Sequence[str], names: _SecretNames, key: str) -> list[str]:
    """Replace the secrets in `argv` with variables, and wrap the command in a shell to expand them if necessary."""
    program = argv[0] if argv else ""
    if program in _SHELLS and len(argv) == 3 and re.fullmatch(r"-[a-z]*c", argv[1]):
        script = argv[2]
        for pattern in _SECRETS_IN_SCRIPT:
            script = pattern.sub(partial(_replace_in_script, draft, names), script)
        script = _URL_WITH_PASSWORD.sub(
            lambda match: (
                f"{match[1]}{_quote_for_context(match, 2, _to_shell_variable(draft, match[2], 'url', names))}{match[3]}"
            ),
            script,
        )
        script = _VARIABLE.sub(
            lambda match: (
                _quote_for_context(match, 0, _to_shell_variable(draft, match[0], match[1], names))
                if _references_secret(match[0])
                else match[0]
            ),
            script,
        )
        for secret in (secret for secret in names.known_secrets_in(script) if not single_variable_name(secret)):
            script = re.sub(f"(?P<value>{re.escape(secret)})", partial(_replace_in_script, draft, names), script)
        return [*argv[:2], script]
    parts, has_secret = [], False
    for n, word in enumerate(argv):
        prefix, value = _split_secret_argument(program, argv[n - 1] if n else "", word, names)
        if value and not re.match(r"\$(\$|[A-Za-z_])", value):
            quoted_prefix = shlex.quote(prefix) if prefix else ""
            parts.append(quoted_prefix + _to_shell_variable(draft, value, prefix or argv[n - 1], names))
            has_secret = True
        else:
            parts.append(shlex.quote(word))
    if not has_secret:
        return list(argv)
    draft.note_decision(key, "contains a secret, which a shell now substitutes; the image must include sh")
    return ["sh", "-c", "exec " + " ".join(parts)]


def _replace_in_script(draft: ServiceDraft, names: _SecretNames, match: re.Match[str]) -> str:
    """Replace the group `value`, which ends the match, with a shell variable."""
    variable = _to_shell_variable(draft, match["value"], match.groupdict().get("option") or "password", names)
    return match.string[match.start() : match.start("value")] + _quote_for_context(match, "value", variable)


def _quote_for_context(match: re.Match[str], group: int | str, variable: str) -> str:
    """Adapt `"$NAME"` to the quoting around a match group: drop its quotes inside double quotes, or close single quotes."""
    if not re.fullmatch(r'"\$\w+"', variable):
        return variable
    open_quote = re.search("['\"]", _COMPLETE_QUOTE.sub("", match.string[: match.start(group)]))
    if open_quote is None:
        return variable
    followed_by_word = re.match(r"\w", match.string[match.end(group) :])
    return f"'{variable}'" if open_quote[0] == "'" else f"$${{{variable[2:-1]}}}" if followed_by_word else variable[1:-1]


def _split_secret_argument(program: str, previous: str, word: str, names: _SecretNames) -> tuple[str, str]:
    """Split an argument into (prefix, secret). The secret is empty if the argument has none."""
    option, equals, value = word.partition("=")
    if equals and value and _SECRET_OPTION.fullmatch(option):
        return f"{option}=", value
    if _SECRET_OPTION.fullmatch(previous) or (previous == "-a" and program.endswith("redis-cli")):
        return "", "" if word.startswith("-") else word
    if _MYSQL_PROGRAM.fullmatch(program) and re.match("-p.", word):
        return "-p", word[2:]
    return (
        ("", word)
        if _URL_WITH_PASSWORD.search(word) or _references_secret(word) or names.contains_known_secret(word)
        else ("", "")
    )


def _to_shell_variable(draft: ServiceDraft, value: str, option: str, names: _SecretNames) -> str:
    """Add the value to the service's secrets and return `"$NAME"`. Existing shell variables are returned unchanged."""
    text = value.strip("\"'")
    if re.match(r"\$(\$|[A-Za-z_(])", text) or re.search(r'"\$[A-Za-z_]', value):
        return value
    secrets = draft.keys.setdefault("secrets", {})
    suggested_name = re.sub(r"[^A-Z0-9]+", "_", f"{draft.name}_{option.strip('-= ')}".upper()).strip("_")
    if "://" in text and suggested_name not in draft.env and _extract_embedded_secrets(draft, suggested_name, text, names):
        return f'"${suggested_name}"'
    secret_name = names.name_for(single_variable_name(text) or suggested_name, text, draft.name)
    variable = next((key for key, name in secrets.items() if name == secret_name), secret_name)
    secrets[variable] = secret_name
    return f'"${variable}"'


class _SecretNames:
    """The names in the vault. Equal values share one, except for placeholders that have different purposes."""

    def __init__(self, project: ProjectDraft, published: PublishedValues, lookup: VariableLookup) -> None:
        self._drafts, self.lookup = project, lookup
        existing = [name for draft in project.services for name in draft.keys.get("secrets", {}).values()]
        self._by_value: dict[str, str] = {}
        self._first_values: dict[str, str] = {}  # by name
        self._by_start: dict[str, list[str]] = {}  # the values that `known_secrets_in` finds, by their first characters
        self._variables_by_text: dict[str, set[str]] = {}
        for variable, text in (item for draft in project.services for item in draft.env.items()):
            self._variables_by_text.setdefault(text, set()).add(variable)
        # The values of these secrets are unknown, so no variable may share a name with them.
        self._reserved = {name for draft in project.services for name in draft.keys.get("secret_files", {}).values()}
        self._reserved |= {name for draft in project.services for name in draft.build_secrets} - {*existing}
        self._variables: dict[str, dict[str, str]] = {}  # literal value -> variable -> name
        self._identifiers = {
            text for draft in project.services for name, text in draft.variables.items() if _IDENTIFIER_NAME.fullmatch(name)
        }
        for name in existing:
            self._assign(f"${{{name}}}", name)
        passwords = [
            (try_interpolate(text, lookup), variable, text, draft.name)
            for draft in project.services
            for variable, text in draft.env.items()
            if is_database_password(draft, variable) and is_secret(variable, text)
        ]
        self.weak_database_passwords: dict[str, str] = {}  # value -> name; a published password counts as weak
        for value, variable, text, service in passwords:
            if "${" not in value and (is_weak(value) or published.find(variable, text)):
                self.weak_database_passwords.setdefault(value, self.name_for(variable, text, service))

    def replace_in_connection_string(self, text: str) -> str:
        """Replace the weak database passwords in `Password=X;` and `user:X@tcp(db)` with references."""
        is_connection_string = re.search(r"(?i)(password|pwd)=|\w:\S*@", text)
        for value, name in self.weak_database_passwords.items() if is_connection_string else ():
            if value not in text:
                continue
            pattern = rf"((?i:password|pwd)=|\w:(?=\S*@)){re.escape(value)}(?=[;&@\s]|$)"
            text = re.sub(pattern, rf"\1${{secret:{name}}}", text)
        return text

    def note_shared_values(self) -> None:
        """Report the variables that had equal values, because nothing shows whether they must stay equal."""
        for names in (names for names in self._variables.values() if len(names) > 1):
            distinct = list(dict.fromkeys(names.values()))
            result = f"share the secret {distinct[0]}" if len(distinct) == 1 else f"use {len(distinct)} separate secrets"
            self._drafts.add_note("decide", "secrets", f"{', '.join(names)} had the same value, and now {result}")

    def contains_known_secret(self, value: str) -> bool:
        return bool(self.known_secrets_in(value))

    def known_secrets_in(self, value: str) -> list[str]:
        """Return the known secrets that the value contains, longest first.

        Short or purely alphabetic secrets are ignored, because they often also occur as a user name or similar. So are
        weak ones that are known to be such a name, which must not change when the password is replaced.
        """
        starts = dict.fromkeys(value[n : n + _MIN_KNOWN_LENGTH] for n in range(len(value) - _MIN_KNOWN_LENGTH + 1))
        found = dict.fromkeys(secret for start in starts for secret in self._by_start.get(start, ()) if secret in value)
        return sorted(found, key=len, reverse=True)

    def _assign(self, value: str, name: str) -> None:
        """Record the name of a value, unless it has one."""
        if value in self._by_value:
            return
        self._by_value[value] = name
        self._first_values.setdefault(name, value)
        secret = value.rpartition(_SECRET_MARKER)[2]
        if not secret.isalpha() and not (secret in self._identifiers and is_weak(secret)):
            self._by_start.setdefault(secret[:_MIN_KNOWN_LENGTH], []).append(secret)

    def name_for(self, variable: str, value: str, service: str) -> str:
        """Return the vault name for `value`, and choose an unused one if the value is new."""
        original, source_variable = value, single_variable_name(value)
        value = f"${{{source_variable}}}" if source_variable else value
        resolved = try_interpolate(original, self.lookup)
        is_database_copy = resolved in self.weak_database_passwords
        if is_signing_key(variable) or _STANDALONE_NAME.fullmatch(variable):
            is_shared = not self._variables_by_text.get(value, set()) <= {variable}
            is_ambiguous = is_signing_key(variable) or self._by_value.get(value, variable) != variable or is_shared
            if not source_variable and (is_database_copy or (is_ambiguous and is_placeholder(value))):
                value = f"{variable}{_SECRET_MARKER}{value}"
        elif is_database_copy:
            self._assign(value, self.weak_database_passwords[resolved])
        if value not in self._by_value and (other := self._equivalent_name(source_variable or variable, value)):
            self._assign(value, other)
        if value not in self._by_value:
            name = source_variable or variable
            if name in self._first_values or name in self._reserved:
                name = re.sub(r"[^A-Z0-9]+", "_", f"{service}_{variable}".upper()).strip("_")
            while name in self._first_values or name in self._reserved:
                name += "_2"
            self._assign(value, name if re.match("[A-Za-z_]", name) else f"_{name}")
            self._drafts.secrets[self._by_value[value]] = _value_hint(value)
        name = self._by_value[value]
        if original and (not source_variable or is_database_copy):
            self._variables.setdefault(resolved, {})[source_variable or variable] = name
        if self._drafts.secret_values.get(name) in (None, f"${{{name}}}"):  # prefer a literal or a default
            self._drafts.secret_values[name] = original
        return name

    def _equivalent_name(self, name: str, value: str) -> str:
        """Return `name` if it is used for both `${NAME}` and a literal value that may be equal to it."""
        known = self._first_values.get(name, "")
        literal = known if value == f"${{{name}}}" else value if known == f"${{{name}}}" else None
        return name if literal and self.lookup(name) in (None, literal.rpartition(_SECRET_MARKER)[2]) else ""


def _value_hint(value: str) -> str:
    """Return a hint for setting the secret, such as a database URL without its password. Usually empty."""
    if "$$" in value:
        return "replace each $$ in the original value with $"
    if not _DATABASE_URL.match(value) or not _URL_WITH_PASSWORD.search(value):
        return ""
    redacted = _URL_WITH_PASSWORD.sub(r"\1…\3", value.partition("?")[0])
    return (
        f"the full URL: {redacted}" if len(redacted) <= 100 and "${" not in redacted and not _looks_random(redacted) else ""
    )
