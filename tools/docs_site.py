"""Builds the manual into a searchable site with Zensical, and fails on a broken link or anchor: `make docs`.

The pages are written for a checkout, so Zensical gets an adapted copy. The navigation follows the manual's indexes.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
LINK: Final = re.compile(r"\[(?P<text>(?:[^\[\]]|\[\w+\])+)\]\((?P<path>[\w./-]+)(?:#[^)\s]*)?\)")
SECTION: Final = re.compile(r"^- \*\*(.+?):\*\*(.*(?:\n  .*)*)", re.MULTILINE)
OUTPUT_FENCE: Final = re.compile(r"^```(?:sh|python)\n(?:(?!```).*\n)*```\n\n```text$", re.MULTILINE)
"""A command or program, up to the fence of its output, which would look like more commands without a title."""
SETTINGS: Final = {
    "site_name": "Keycluster",
    # Without web fonts, the site needs no internet access.
    "theme": {"font": False, "features": ["navigation.tabs", "navigation.footer", "content.code.copy"]},
}


def navigation(docs: Path, index: Path) -> list[object]:
    """Returns a page, followed by the sections that it lists if it is an index."""
    entries: list[object] = [str(index.relative_to(docs))]
    for title, links in SECTION.findall(index.read_text()) if index.name == "README.md" else ():
        pages = {text: navigation(docs, index.parent / path) for text, path in LINK.findall(links)}
        entries.append({title: [{text: listed if listed[1:] else listed[0]} for text, listed in pages.items()]})
    return entries


def adapted(docs: Path, page: Path) -> str:
    """Returns the page for the site, which names the checkout's other files instead of linking to them."""

    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link["path"]).resolve()
        if not target.exists():
            raise SystemExit(f"{page}: broken link to {link['path']}")
        if target.is_relative_to(docs):
            return link[0]
        path = str(target.relative_to(docs.parent))
        return f"`{path}`" if path.endswith(link["text"]) else f"{link['text']} (`{path}`)"

    text = OUTPUT_FENCE.sub(r'\g<0> title="Output"', LINK.sub(replace, page.read_text()))
    # Python-Markdown doesn't recognise a fence with several words after it.
    return re.sub(r"^```vector (.+)$", r'```text title="\1"', text, flags=re.MULTILINE)


def build(docs: Path, output: Path) -> int:
    """Replaces `output` with a directory that has the site in `site`. Returns Zensical's exit status."""
    shutil.rmtree(output, ignore_errors=True)
    copy = output / "docs"
    shutil.copytree(docs, copy)
    for page in docs.rglob("*.md"):
        (copy / page.relative_to(docs)).write_text(adapted(docs, page))
    (output / "mkdocs.yml").write_text(json.dumps({**SETTINGS, "nav": navigation(copy, copy / "README.md")}))
    return subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=output, check=False).returncode


if __name__ == "__main__":
    sys.exit(build(ROOT / "docs", ROOT / "build/docs"))
