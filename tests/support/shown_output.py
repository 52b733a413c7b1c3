"""Checks the output that the manual shows against the output of a real run.

A `text` block that directly follows a command or program is an excerpt of its output. Each of its lines must be
printed, in that order. `…` matches any text, an id or a time matches any other, and the width of columns is ignored.
To show output that the tests' run doesn't produce, put a sentence between the two blocks.
"""

import re

EXAMPLE_VALUES = {
    "<key id>": r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
    "<access key id>": r"\bA[KS]IA[A-Z2-7]{16}\b",
    "<id>": r"\b[0-9a-f]{12,}\b",
    "<time>": r"\b\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d",
}


def check_shown_output(page: str, block: str, printed: str) -> None:
    """Fails unless `printed` has the lines that the page shows below this block. A failure quotes `printed`."""
    shown = re.search(rf"```\w+\n{re.escape(block)}```\n\n```text\n(.*?)```", page, re.DOTALL)
    remaining = map(_normalised, printed.splitlines())
    for line in shown[1].splitlines() if shown else ():
        if line.strip(" …"):
            pattern = ".*".join(re.escape(part.strip()) for part in _normalised(line).split("…"))
            is_printed = any(re.fullmatch(pattern, one) for one in remaining)
            assert is_printed, f"the manual shows\n{line}\nbelow\n{block}but the output is\n{printed}"


def _normalised(line: str) -> str:
    for placeholder, pattern in EXAMPLE_VALUES.items():
        line = re.sub(pattern, placeholder, line)
    return " ".join(line.split())
