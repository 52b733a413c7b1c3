"""The Debian package's metadata. `integrations/test_installation.py` installs a whole package."""

import gzip
import shutil

import pytest

from tools import package

pytestmark = pytest.mark.skipif(shutil.which("dpkg-query") is None, reason="needs dpkg")


@pytest.mark.parametrize(
    ("given", "maintainer"),
    [("a@example.net", "The Keycluster project <a@example.net>"), ("A <a@example.net>", "A <a@example.net>")],
)
def test_the_package_has_a_maintainer_and_a_reproducible_changelog(tmp_path, monkeypatch, given, maintainer):
    monkeypatch.setenv("DEBEMAIL", given)
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "86400")
    (tmp_path / package.DOCS).mkdir(parents=True)
    package._describe(tmp_path, version="1.2.3-1", architecture="amd64")
    assert f"\nMaintainer: {maintainer}\n" in (tmp_path / "DEBIAN/control").read_text()
    assert "changelog.Debian.gz" in (tmp_path / "DEBIAN/md5sums").read_text()
    with gzip.open(tmp_path / package.DOCS / "changelog.Debian.gz") as changelog:
        first, *_, last = changelog.read().decode().splitlines()
        assert changelog.mtime == 0
    assert first.startswith("keycluster (1.2.3-1) ")
    assert last == f" -- {maintainer}  Fri, 02 Jan 1970 00:00:00 +0000"
