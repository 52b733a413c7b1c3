"""`make docs` builds a searchable site, and fails on a broken link or anchor."""

from pathlib import Path

import pytest

from tools.docs_site import build

pytestmark = pytest.mark.slow


def build_with(link: str, directory: Path) -> int:
    (directory / "docs").mkdir()
    (directory / "seed.toml").touch()
    (directory / "docs/README.md").write_text(f"# Index\n\n- **Start:** [Keys]({link}), [Seed](../seed.toml)\n")
    (directory / "docs/keys.md").write_text("# Keys\n\n## Rotation\n\nYearly.\n")
    return build(directory / "docs", directory / "built")


def test_site_is_searchable_and_names_files_outside_it(tmp_path: Path) -> None:
    assert build_with("keys.md#rotation", tmp_path) == 0
    assert "Yearly" in (tmp_path / "built/site/search.json").read_text()
    assert "<code>seed.toml</code>" in (tmp_path / "built/site/index.html").read_text()


def test_broken_anchor_fails(tmp_path: Path) -> None:
    assert build_with("keys.md#deletion", tmp_path) != 0


def test_broken_link_fails(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="broken link to locks"):
        build_with("locks.md", tmp_path)
