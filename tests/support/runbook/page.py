"""The commands of docs/operations.md, and what may be shown of their output."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "docs/operations.md").read_text()
SHARE = re.compile(r"(?:^ ?\d+ [a-z]+(?: +\d+ [a-z]+)*\n){6}", re.MULTILINE)
TERMINAL_CODE = re.compile(r"\x1b\[\??\d*[A-Za-z]")


def blocks(language: str) -> dict[str, list[str]]:
    """By the heading that they stand under."""
    _, *parts = re.split(r"^##+ (.+)$", TEXT, flags=re.MULTILINE)
    found = (re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL) for text in parts[1::2])
    return {heading: texts for heading, texts in zip(parts[::2], found, strict=True) if texts}


def on_screen(sent: bytes) -> str:
    """Without colours, and of a line that was drawn several times only the last."""
    lines = TERMINAL_CODE.sub("", sent.decode()).split("\r\n")
    return "\n".join(line.rpartition("\r")[2] for line in lines)


def masked(printed: str) -> str:
    """Shares are the only secrets that the page has printed. All others go into files, or are typed without an echo."""
    return re.sub(r"(?:^ ?\d+ [a-z]+ +\d+ [a-z]+.*\n?)+", "(secret words)\n", printed, flags=re.MULTILINE)
