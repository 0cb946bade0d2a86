"""Validate the arguments of `init`, and define the data types of its proposal."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from voluptuous import Invalid

from nexus_agents.protocol.applications import DEFAULT_APP

from ...common.errors import InputError
from ...common.formatting import quote_value
from ...config.inventory.ssh import validate_ssh_destination
from ...config.model.cluster import Cluster
from ...config.yaml import validators
from ...session.console.output import print_message
from ...session.facts.model import Facts
from ...session.ssh.settings import parse_jump_host

ANY_DOMAIN = "*"
_USAGE_HINT = "for example: inv init root@203.0.113.10 --domain app.example.org"
NONE = "none"  # the answer for an empty value


@dataclass(frozen=True, slots=True)
class Target:
    """A server as the command line names it. A user or port of None comes from ssh_config."""

    ssh: str
    user: str | None = None
    port: int | None = None


@dataclass(frozen=True, slots=True)
class Request:
    """The validated arguments. `fingerprints` has one item per target. An empty string is an omitted option."""

    targets: tuple[Target, ...]
    fingerprints: tuple[str, ...]
    directory: Path
    name: str
    domain: str
    key: str
    source: str = ""


@dataclass(frozen=True, slots=True)
class FileChange:
    """A file to create, or text to append to an ignore file. `name` is relative to the project directory."""

    name: str
    text: str
    append: bool = False


@dataclass(frozen=True, slots=True)
class SinglePoint:
    """A single point of failure."""

    subject: str
    cause: str
    remedy: str


@dataclass(slots=True)
class Questions:
    """The prompts of one `init` run, with their cached answers.

    `init` inspects the project a second time after it has probed the hosts. The cache prevents repeated questions.

    Attributes:
        prompt: Takes a question and its default, and returns the answer. If None, every default is accepted (`--yes`).
    """

    prompt: Callable[[str, str], str] | None = None
    _answers: dict[str, str] = field(default_factory=dict)

    def ask(self, question: str, default: str, check: Callable[[str], str] = lambda _: "", intro: str = "") -> str:
        """Prompt until the answer is valid, and return it. The answer "none" is returned as an empty string.

        Args:
            check: Returns the error message for an invalid answer, or an empty string for a valid answer.
            intro: Text to print before the first prompt.
        """
        if self.prompt is None:
            return default
        if intro and question not in self._answers:
            print_message(intro)
        while question not in self._answers:
            answer = self.prompt(question, default or NONE)
            answer = "" if answer.lower() == NONE else answer
            if answer != default and (problem := check(answer)):
                print_message(problem)
            else:
                self._answers[question] = answer
        return self._answers[question]


@dataclass(slots=True)
class Application:
    """The files, secrets and manual steps that are needed to deploy the application in a directory.

    Attributes:
        found: The file that describes the application, or a phrase such as "a Django application". It is empty if `init`
            generates the example service.
        name: The application's name on the cluster, which also selects its secrets.
        files: The content of each file to create, by name.
        ignore: The patterns that each ignore file must have, by name.
        secrets: The values to store in the vault, by name.
        random_secrets: The names of the secrets to generate.
        missing_secrets: The names of the secrets that the operator must set.
        domains: The domains that the application serves. `*` matches any domain or address.
        notes: What the operator must know before confirming: what is left out, and what becomes public.
        guesses: The defaults that `--yes` has taken for the questions.
        comments: The explanations to write as comments at the top of services.yml.
        used_sources: The values of `--from` that were read, besides `found`.
        steps: What the operator must do before the first deploy.
        development_data: The database files that must not be deployed if the repository has them.
        has_backups: Whether any volume has a backup policy.
        is_static: Whether the application has only static sites, which store nothing.
        single_reasons: Why a service got only one instance or PostgreSQL member, by service name.
        single_points: The services that become unavailable if a single host fails.
    """

    found: str
    name: str = DEFAULT_APP
    files: dict[str, str] = field(default_factory=dict)
    ignore: dict[str, tuple[str, ...]] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict, repr=False)
    random_secrets: list[str] = field(default_factory=list)
    missing_secrets: list[str] = field(default_factory=list)
    domains: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    questions: Questions = field(default_factory=Questions)
    guesses: list[str] = field(default_factory=list)
    comments: list[str] = field(default_factory=list)
    used_sources: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)
    development_data: list[str] = field(default_factory=list)
    has_backups: bool = False
    is_static: bool = False
    single_reasons: dict[str, str] = field(default_factory=dict)
    single_points: list[SinglePoint] = field(default_factory=list)

    def ask(self, question: str, default: str, guess: str, check: Callable[[str], str] = lambda _: "") -> str:
        """Ask the operator a question, and return the answer.

        With `--yes`, return `default` and add `guess`, a description of the default, to `guesses`.
        """
        if self.questions.prompt is None:
            self.guesses.append(guess)
        return self.questions.ask(question, default, check)


@dataclass(slots=True)
class Settings:
    """The variables, secrets and volumes that all processes of an application share. Values use the syntax of services.yml.

    Attributes:
        secrets: The name of the secret for each variable.
        generated: The secrets that get a random value.
        unset: The variables that the operator must set.
        volumes: The directories that must persist.
        guessed_volumes: Further directories that seem to hold data.
        links: The target of each symbolic link that the image needs, by path.
        has_unmounted_data: Whether the code writes files for which no volume could be chosen.
    """

    env: dict[str, str] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict)
    generated: list[str] = field(default_factory=list)
    unset: list[str] = field(default_factory=list)
    volumes: list[str] = field(default_factory=list)
    guessed_volumes: list[str] = field(default_factory=list)
    links: dict[str, str] = field(default_factory=dict)
    has_unmounted_data: bool = False

    def generate(self, name: str) -> None:
        """Set a variable to a random secret of the same name."""
        if name not in self.secrets:
            self.secrets[name] = name
            self.generated.append(name)


@dataclass(frozen=True, slots=True)
class Proposal:
    """Everything that `init` would write. `notes` and `steps` cover both the hosts and the application."""

    cluster: Cluster
    facts: Mapping[str, Facts]
    application: Application
    changes: tuple[FileChange, ...]
    urls: tuple[str, ...]
    notes: tuple[str, ...]
    steps: tuple[str, ...]
    single_points: tuple[SinglePoint, ...]


def parse_request(
    hosts: Sequence[str],
    directory: Path,
    *,
    domain: str = "",
    key: str = "",
    name: str = "",
    source: str = "",
    fingerprints: Sequence[str] = (),
) -> Request:
    """Validate the arguments of `init`. Raises one InputError that lists every problem."""
    problems = [] if hosts else ["init: HOST is required"]

    def option(flag: str, value: str, validate: Callable[[object], object]) -> str:
        try:
            return value and str(validate(value))
        except Invalid as error:
            problems.append(f"{flag} {quote_value(value)}: {error.msg}")
            return ""

    targets: list[Target] = []
    for text in hosts:
        try:
            target = _parse_target(text)
        except Invalid, ValueError:
            problems.append(f"{quote_value(text)}: is not [user@]host[:port] or an ssh_config alias")
            continue
        if any((other.ssh.lower(), other.port or 22) == (target.ssh.lower(), target.port or 22) for other in targets):
            problems.append(f"{quote_value(text)}: is listed twice")
        targets.append(target)
    if fingerprints and len(fingerprints) != len(hosts):
        problems.append(f"--fingerprint: needs one value per host ({len(hosts)}), separated by commas")
    request = Request(
        targets=tuple(targets),
        fingerprints=tuple(fingerprints or [""] * len(hosts)),
        directory=directory,
        name=option("--name", name, validators.validate_identifier) or to_name(directory.name) or "prod",
        domain=option("--domain", domain, validators.validate_domain),
        key=option("--key", key, validators.validate_local_path),
        source=source,
    )
    if problems:
        raise InputError(problems, _USAGE_HINT)
    return request


def _parse_target(text: str) -> Target:
    user, host, port = parse_jump_host(text)
    return Target(
        validate_ssh_destination(host),
        None if user is None else validators.validate_user_name(user),
        None if port is None else validators.validate_port(port),
    )


def to_name(text: str) -> str:
    """Convert text to a valid host, cluster or volume name. The result is empty if no character is usable."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:32].strip("-")
