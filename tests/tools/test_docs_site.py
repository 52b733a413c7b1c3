"""`make docs` builds a searchable site, and fails on a broken link or anchor."""

from pathlib import Path

import pytest

from tools.docs_site import build

pytestmark = pytest.mark.slow


def build_with(link: str, directory: Path) -> int:
    (directory / "docs").mkdir()
    (directory / "seed.toml").touch()
    listed = f"[Keys]({link}), [Seed](../seed.toml), [Changelog](../CHANGELOG.md)"
    (directory / "docs/README.md").write_text(f"# Index\n\n- **Start:** {listed}\n\nSee the [design](design.md).\n")
    (directory / "docs/design.md").write_text("# Design\n\nLeases.\n")
    (directory / "CHANGELOG.md").write_text("# Changelog\n\nKeys now [rotate](docs/keys.md#rotation).\n")
    (directory / "docs/keys.md").write_text("# Keys\n\n## Rotation\n\nYearly.\n")
    return build(directory / "docs", directory / "built")


def test_site_is_searchable_and_names_files_outside_it(tmp_path: Path) -> None:
    assert build_with("keys.md#rotation", tmp_path) == 0
    assert "Yearly" in (tmp_path / "built/site/search.json").read_text()
    assert "<code>seed.toml</code>" in (tmp_path / "built/site/index.html").read_text()


def test_site_has_the_changelog_and_hides_the_internals(tmp_path: Path) -> None:
    assert build_with("keys.md", tmp_path) == 0
    changelog = (tmp_path / "built/site/changelog/index.html").read_text()
    assert '<a href="../keys/#rotation">rotate</a>' in changelog
    assert "design/" not in changelog
    assert "Leases" in (tmp_path / "built/site/design/index.html").read_text()
    assert "Leases" not in (tmp_path / "built/site/search.json").read_text()


def test_broken_anchor_fails(tmp_path: Path) -> None:
    assert build_with("keys.md#deletion", tmp_path) != 0


def test_broken_link_fails(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="broken link to locks"):
        build_with("locks.md", tmp_path)
