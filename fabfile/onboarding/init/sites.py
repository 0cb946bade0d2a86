"""Detect static sites. The load balancers serve their files, so they need no image."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

from ...common.errors import InputError
from ...common.paths import canonical_path
from ...common.secret_detection import has_private_name
from ...session.workspace.services_file import SERVICES_FILE
from .ignore import PACKAGES
from .model import ANY_DOMAIN, Application
from .packages import node_manager, package_scripts
from .repository import Repository

_SITE_DIRECTORIES = ("dist", "_site", "build", "public", "site")
# The package, the page that is only an input of its build, and the build's output directory.
_BUNDLERS = (
    ("vite", "index.html", "./dist"),
    ("react-scripts", "public/index.html", "./build"),
    ("@vue/cli-service", "public/index.html", "./dist"),
)
_NEXT_EXPORT = r"""\boutput: *["']export["']"""
_NEXT_SUBPAGE = re.compile(r"(src/)?(app/.+/page|pages/(?!_|index\.).+)\.\w+")
_SITE_ARCHIVE = ".nexus-site.tar"
_WEB_FILE = re.compile(
    r".*\.(html?|css|m?js|wasm|png|jpe?g|gif|svg|webp|avif|ico|woff2?|[ot]tf|mp[34]|webm|webmanifest)|robots\.txt|sitemap\.xml",
    re.IGNORECASE,
)
_PRIVATE_SUFFIX = re.compile(
    r"\.(sql|dump|db|sqlite3?|log|bak|env|ini|conf|php|py|rb)(\.(gz|bz2|xz|zst|zip))?$", re.IGNORECASE
)

Site = tuple[str, dict[str, Any]]  # the file by which the site was detected, and the keys of its service


def find_hugo_site(repository: Repository, domain: str, app: Application) -> Site | None:
    """Return the site if this is a Hugo project, even if the project also has a go.mod or a package.json."""
    has_layout = {"archetypes", "content", "layouts", "themes"} & {*repository.names}
    stems = ("hugo", "config/_default/hugo", *(("config", "config/_default/config") if has_layout else ()))
    names = (f"{stem}.{suffix}" for stem in stems for suffix in ("toml", "yaml", "yml"))
    found = (n for n in names if "hugo." in n or re.search(r"(?im)^baseurl *[:=]", repository.read(n)))
    if not (name := next(filter(repository.has, found), "")):
        return None
    if shutil.which("hugo") is None:
        app.steps.append("Install Hugo on this machine: it builds the site before each deploy")
    if re.search("postcss|tailwind", repository.read("package.json")) and "node_modules" not in repository.names:
        app.steps.append(f"Run: {node_manager(repository)} install")
    base_url = "/" if domain == ANY_DOMAIN else f"https://{domain}/"
    return name, {
        "static": _own_directory(repository, "./public"),
        "build": ["hugo", "--cleanDestinationDir", "--baseURL", base_url],
    }


def find_bundled_site(repository: Repository, dependencies: frozenset[str], app: Application) -> Site | None:
    """Return the single-page application that a bundler such as Vite builds, or None."""
    for package, page, output in _BUNDLERS:
        if package in dependencies and repository.has(page):
            config = "".join(repository.read(f"vite.config.{suffix}") for suffix in ("js", "ts", "mjs", "mts"))
            if match := re.search(r"""outDir: *["'](?:\./)?(\w[\w/-]*)["']""", config):
                output = f"./{match[1]}"
            return page, {**_built_with_node(repository, package, output, app), "spa": True}
    return None


def find_exported_site(repository: Repository, app: Application) -> Site | None:
    """Return the site of a Next.js project with a static export, or None. `next start` cannot serve such a project."""
    for name, match in repository.search(_NEXT_EXPORT):
        if name.startswith("next.config."):
            if "trailingSlash" not in match.string and any(map(_NEXT_SUBPAGE.fullmatch, repository.sources)):
                app.steps.append(f"Set trailingSlash: true in {name}: otherwise a link to /about finds no file")
            return name, _built_with_node(repository, "next", "./out", app)
    return None


def _built_with_node(repository: Repository, package: str, output: str, app: Application) -> dict[str, Any]:
    manager = node_manager(repository)
    if "node_modules" not in repository.names:
        app.steps.append(f"Run: {manager} install")
    build = [manager, "run", "build"] if "build" in package_scripts(repository) else ["npx", package, "build"]
    return {"static": _own_directory(repository, output), "build": build}


def _own_directory(repository: Repository, name: str) -> str:
    """Check that the directory `name` is inside the project, and return `name`.

    Raises InputError for a link out of the project. The files at its target would become public, or a build would delete
    them.
    """
    if not canonical_path(repository.directory / name).is_relative_to(canonical_path(repository.directory)):
        raise InputError([f"{name} is a link out of the project"], "remove the link, then run this command again")
    return name


def find_plain_site(repository: Repository, app: Application) -> Site | None:
    """Return the site whose index.html already exists, at the top or in a directory such as `dist`, or None."""
    if "index.html" in repository.names:
        return "index.html", _root_site(repository, app)
    found = (name for name in _SITE_DIRECTORIES if repository.has(f"{name}/index.html"))
    return next(((f"{name}/index.html", {"static": _own_directory(repository, f"./{name}")}) for name in found), None)


def _root_site(repository: Repository, app: Application) -> dict[str, Any]:
    """Return the service keys for a site at the top of the project.

    The site is an archive of explicitly listed files, because the project directory also contains private files.
    """
    candidates = {
        name: _file_names(repository.directory / name)
        for name in repository.names
        if re.fullmatch(r"\w[^$]*|\.well-known", name) and name.isprintable() and name not in PACKAGES
        if canonical_path(repository.directory / name).is_relative_to(canonical_path(repository.directory))
    }
    public = [name for name, files in candidates.items() if any(map(_WEB_FILE.fullmatch, files))]
    private = sorted({f"*{m[0]}" for name in public for file in candidates[name] if (m := _PRIVATE_SUFFIX.search(file))})
    others = {file for name in public for file in candidates[name] if not _PRIVATE_SUFFIX.search(file)}
    private += sorted(file for file in others if has_private_name(file) and re.fullmatch(r"[\w#][\w .~#-]*", file))
    listed = ", ".join(public) + (f" (without {', '.join(private)})" if private else "")
    app.ignore[".gitignore"] = (_SITE_ARCHIVE,)
    app.notes.append(f"these become public: {listed}; the list is under build in {SERVICES_FILE}")
    excludes = [f"--exclude={pattern}" for pattern in private]
    return {"static": _SITE_ARCHIVE, "build": ["tar", "-cf", _SITE_ARCHIVE, *excludes, *public]}


def _file_names(path: Path) -> list[str]:
    return [file.name for file in (path.rglob("*") if path.is_dir() else [path])]
