"""Extracts the commands from the procedures in docs/operate/ and docs/incidents/, and masks their output."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGES = {
    path.stem: path.read_text() for folder in ("operate", "incidents") for path in (ROOT / "docs" / folder).glob("*.md")
}
SHARE = re.compile(r"(?:^ ?\d+ [a-z]+(?: +\d+ [a-z]+)*\n){6}", re.MULTILINE)
TOKEN = re.compile(r"keycluster-join-1\.[\w.=-]+")
TERMINAL_CODE = re.compile(r"\x1b\[\??\d*[A-Za-z]")


def blocks(language: str, page: str) -> dict[str, list[str]]:
    """Returns the page's code blocks in this language, by heading."""
    _, *parts = re.split(r"^##+ (.+)$", page, flags=re.MULTILINE)
    found = (re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL) for text in parts[1::2])
    return {heading: texts for heading, texts in zip(parts[::2], found, strict=True) if texts}


def has_place(block: str) -> bool:
    """Whether a block's first line says on which machine of the site it runs."""
    return block.startswith(("# on ", "# at "))


def on_screen(sent: bytes) -> str:
    """Removes colours, and keeps only the last version of each redrawn line."""
    lines = TERMINAL_CODE.sub("", sent.decode()).split("\r\n")
    return "\n".join(line.rpartition("\r")[2] for line in lines)


def masked(printed: str) -> str:
    """Masks shares and join tokens. All others go to files or are typed without echo."""
    return re.sub(
        r"(?:^ ?\d+ [a-z]+ +\d+ [a-z]+.*\n?)+", "(secret words)\n", TOKEN.sub("(token)", printed), flags=re.MULTILINE
    )
