"""Extracts the commands from the procedures in docs/operate/, and makes their output safe to print."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGES = {path.stem: path.read_text() for path in (ROOT / "docs/operate").glob("*.md")}
_, SEAL_PROCEDURES = PAGES["seals"].split("## Add and remove seals\n")
[BACKUP_PROCEDURES] = re.findall(r"(## The archive\n.*)## Schedules and verification\n", PAGES["backups"], re.DOTALL)
TEXT = PAGES["runbook"] + PAGES["upgrade"] + BACKUP_PROCEDURES + SEAL_PROCEDURES
SHARE = re.compile(r"(?:^ ?\d+ [a-z]+(?: +\d+ [a-z]+)*\n){6}", re.MULTILINE)
TERMINAL_CODE = re.compile(r"\x1b\[\??\d*[A-Za-z]")


def blocks(language: str, page: str = TEXT) -> dict[str, list[str]]:
    """Returns the page's code blocks in this language, by heading."""
    _, *parts = re.split(r"^##+ (.+)$", page, flags=re.MULTILINE)
    found = (re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL) for text in parts[1::2])
    return {heading: texts for heading, texts in zip(parts[::2], found, strict=True) if texts}


def on_screen(sent: bytes) -> str:
    """Removes colours, and keeps only the last version of each redrawn line."""
    lines = TERMINAL_CODE.sub("", sent.decode()).split("\r\n")
    return "\n".join(line.rpartition("\r")[2] for line in lines)


def masked(printed: str) -> str:
    """Masks shares, the only secrets that the page prints. All others go to files or are typed without echo."""
    return re.sub(r"(?:^ ?\d+ [a-z]+ +\d+ [a-z]+.*\n?)+", "(secret words)\n", printed, flags=re.MULTILINE)
