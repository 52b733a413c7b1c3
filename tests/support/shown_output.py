"""Checks the output that the manual shows against the output of a real run.

A `text` block that directly follows a command or program is an excerpt of its output. Each of its lines must be
printed, in that order. `…` matches any text, an id or a time matches any other, and the width of columns is ignored.
To show output that the tests' run doesn't produce, put a sentence between the two blocks.
"""

import re

CLUSTER_ID = r"cluster-[a-z2-7]{11}"
PASSWORD = r"\b[a-z2-7]{32}\b"
ACCESS_KEY_ID = r"\bA[KS]IA[A-Z2-7]{16}\b"
TIME = r"\d{4}-\d\d-\d\d[ T]\d\d:[\d:]+"
VARYING = rf"{ACCESS_KEY_ID}|{CLUSTER_ID}|{PASSWORD}|{TIME}|(?:\d+ )?\b[0-9a-f][0-9a-f:-]{{10,}}[0-9a-f]"


def check_shown_output(page: str, block: str, printed: str) -> None:
    """Fails unless `printed` has the lines that the page shows below this block. A failure quotes `printed`."""
    shown = re.search(rf"```\w+\n{re.escape(block)}```\n\n```text\n(.*?)```", page, re.DOTALL)
    remaining = iter(printed.splitlines())
    for line in shown[1].splitlines() if shown else ():
        if line.strip(" …"):
            is_printed = any(matches(line, one) for one in remaining)
            assert is_printed, f"the manual shows\n{line}\nbelow\n{block}but the output is\n{printed}"


def matches(shown: str, printed: str) -> bool:
    return bool(re.fullmatch(".*".join(re.escape(_masked(part)) for part in shown.split("…")), _masked(printed)))


def _masked(text):
    return " ".join(re.sub(VARYING, "#", text).split())
