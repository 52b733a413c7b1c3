"""Builds the manual into a searchable site with Zensical, and fails on a broken link or anchor: `make docs`.

The pages are written for a checkout, so Zensical gets an adapted copy. The navigation follows the lists of the manual's
index. Pages that those omit, the internals, can be reached only by links.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
LINK: Final = re.compile(r"\[(?P<text>(?:[^\[\]]|\[\w+\])+)\]\((?P<path>[\w./-]+)(?P<anchor>#[^)\s]*)?\)")
SECTION: Final = re.compile(r"^- \*\*(.+?):\*\*(.*(?:\n  .*)*)", re.MULTILINE)
OUTPUT_FENCE: Final = re.compile(r"^```(?:sh|python)\n(?:(?!```).*\n)*```\n\n```text$", re.MULTILINE)
"""A command or program, up to the fence of its output, which would look like more commands without a title."""
NOT_SEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n\n"
STYLE: Final = ".md-typeset td code { word-break: normal; }\n"
"""The theme would break a word in a narrow column."""
SETTINGS: Final = {
    "site_name": "Keycluster",
    # Without web fonts, the site needs no internet access.
    "theme": {"font": False, "features": ["navigation.tabs", "navigation.footer", "content.code.copy"]},
    "extra_css": ["style.css"],
}


def navigation(index: str) -> dict[str, dict[str, str]]:
    """Returns the title and path of each page in each of the index's lists."""
    return {
        section: {link["text"]: link["path"] for link in LINK.finditer(links)}
        for section, links in SECTION.findall(index)
    }


def adapted(page: Path, places: Mapping[Path, Path], checkout: Path) -> str:
    """Returns the page for the site, which names the checkout's other files instead of linking to them.

    `places` has the path in the site of each file that is copied there.
    """

    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link["path"]).resolve()
        if not target.exists():
            raise SystemExit(f"{page}: broken link to {link['path']}")
        if target in places:
            place = places[target].relative_to(places[page].parent, walk_up=True)
            return f"[{link['text']}]({place}{link['anchor'] or ''})"
        path = str(target.relative_to(checkout))
        return f"`{path}`" if path.endswith(link["text"]) else f"{link['text']} (`{path}`)"

    text = OUTPUT_FENCE.sub(r'\g<0> title="Output"', LINK.sub(replace, page.read_text()))
    # Python-Markdown doesn't recognise a fence with several words after it.
    return re.sub(r"^```vector (.+)$", r'```text title="\1"', text, flags=re.MULTILINE)


def build(docs: Path, output: Path) -> int:
    """Replaces `output` with a directory that has the site in `site`. Returns Zensical's exit status."""
    shutil.rmtree(output, ignore_errors=True)
    copy, checkout = output / "docs", docs.parent
    shutil.copytree(docs, copy)
    places = {path: path.relative_to(docs) for path in docs.rglob("*") if path.is_file()}
    places[checkout / "CHANGELOG.md"] = Path("changelog.md")
    sections = navigation(adapted(docs / "README.md", places, checkout))
    listed = {"README.md", *(path for pages in sections.values() for path in pages.values())}
    for page, place in places.items():
        if page.suffix == ".md":
            (copy / place).write_text(("" if str(place) in listed else NOT_SEARCHED) + adapted(page, places, checkout))
    (copy / "style.css").write_text(STYLE)
    tabs = [{section: [{title: path} for title, path in pages.items()]} for section, pages in sections.items()]
    (output / "mkdocs.yml").write_text(json.dumps({**SETTINGS, "nav": [{"Home": "README.md"}, *tabs]}))
    return subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=output, check=False).returncode


if __name__ == "__main__":
    sys.exit(build(ROOT / "docs", ROOT / "build/docs"))
