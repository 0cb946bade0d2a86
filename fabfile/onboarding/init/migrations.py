"""Find the command that migrates the database of a Node.js application."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Mapping

from .packages import package_scripts
from .repository import Repository

_DEFAULT_SCHEMA = "prisma/schema.prisma"
_BUILD_SCRIPTS = ("postinstall", "prebuild", "build", "postbuild")
_RUNNER = r"(npx|npm|pnpm|yarn|bun|node|tsx|prisma|knex|drizzle-kit|payload) .*"  # excludes commands such as cp and tsc
_MIGRATION = re.compile(rf"\s*({_RUNNER}|[\w:]*)\b(migrate|db[ :]push)\b")  # a command, or the name of a script
# For each migration tool: its package, a file that shows that the project uses it, and its subcommand.
_TOOLS = (
    ("drizzle-kit", "drizzle/meta/_journal.json", "migrate"),
    ("knex", "knexfile.js", "migrate:latest"),
    ("sequelize-cli", ".sequelizerc", "db:migrate"),
)


def prisma_schema(repository: Repository) -> str:
    """Return the path of Prisma's schema, or an empty string."""
    paths = (path for path in (_DEFAULT_SCHEMA, *repository.sources) if posixpath.basename(path) == "schema.prisma")
    return next(filter(repository.has, paths), "")


def prisma(schema: str, *arguments: str) -> list[str]:
    """Return the command line that runs Prisma with these arguments on the schema at the path `schema`."""
    return ["npx", "prisma", *arguments, *(() if schema == _DEFAULT_SCHEMA else ("--schema", schema))]


def find_command(repository: Repository, dependencies: frozenset[str]) -> list[str]:
    """Return the command that migrates the database, or an empty list if none is found."""
    if schema := prisma_schema(repository):  # package scripts usually run `migrate dev`, which may reset the database
        has_history = (repository.directory / schema).with_name("migrations").is_dir()
        return prisma(schema, "migrate", "deploy") if has_history else prisma(schema, "db", "push")  # push drops no data
    scripts = package_scripts(repository)
    commands = [["npm", "run", name] for name in ("migrate:deploy", "db:migrate", "migrate") if name in scripts]
    commands += (["npx", tool, command] for tool, file, command in _TOOLS if tool in dependencies and repository.has(file))
    in_build = (part.strip() for name in _BUILD_SCRIPTS for part in scripts.get(name, "").split("&&"))
    commands += (["npx", "-c", part] for part in in_build if _MIGRATION.match(part) and "$" not in part)
    return next(iter(commands), [])


def remove_from_build(scripts: Mapping[str, str]) -> list[str]:
    """Return the shell commands that take the migration out of the build's scripts. A build cannot reach the database."""
    commands = []
    for name in _BUILD_SCRIPTS:
        text = scripts.get(name, "")
        separator = " " if text.startswith(("run-s ", "npm-run-all ")) else "&&"
        rest = separator.join(part for part in text.split(separator) if not _MIGRATION.match(part))
        if rest != text and text.isprintable():
            commands.append(shlex.join(["npm", "pkg", "set", f"scripts.{name}={rest.strip() or 'true'}"]))
    return commands
