"""The services that `init` generates for different projects.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
import tarfile
from pathlib import Path

from tests.unit.onboarding.init.test_application import describe


def test_site_archive_omits_data_and_server_code_next_to_web_files(tmp_path: Path) -> None:
    names = ("index.html", "old/a.png", "old/cv.pdf", "old/dump.sql.gz", "old/users.DB", "old/config.php")
    web = describe(tmp_path, dict.fromkeys(names, ""))[1]["web"]
    subprocess.run(web["build"], cwd=tmp_path, check=True)
    with tarfile.open(tmp_path / web["static"]) as archive:
        assert set(names) & set(archive.getnames()) == set(names[:3])
