"""Tests that every key with a local path refuses state directories, private keys and links out of the project.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import pytest

from tests.unit.session.artifacts import test_project_paths as unit_tests
from tests.unit.session.artifacts.test_project_paths import DIRECTORY_KEYS, FILE_KEYS, PEM, Project

project = unit_tests.project


@pytest.mark.parametrize("entry", DIRECTORY_KEYS + FILE_KEYS[:2])
def test_symlink_within_checkout_is_allowed(project: Project, entry: str) -> None:
    project.write("../.git/HEAD")
    project.write("../build/data")
    project.dist.symlink_to("../build")
    assert project.plan(entry) == []


@pytest.mark.parametrize("entry", DIRECTORY_KEYS)
def test_private_key_excluded_by_ignore_file_is_allowed(project: Project, entry: str) -> None:
    project.write("dist/data")
    project.write("dist/test.pem", PEM)
    project.write("dist/.nexusignore", b"*.pem\n")
    project.write("dist/.dockerignore", b"*.pem\n")
    assert project.plan(entry) == []


@pytest.mark.parametrize("entry", DIRECTORY_KEYS)
def test_plan_warns_about_file_containing_password(project: Project, entry: str) -> None:
    project.write("dist/data", b"DB_PASSWORD=correct-horse\n")
    [warning] = project.plan(entry)
    assert "data" in warning
    assert "correct-horse" not in warning
