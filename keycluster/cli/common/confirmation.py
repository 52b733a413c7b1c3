"""The prompt with which commands confirm a dangerous step."""

import sys
from typing import Final

from keycluster.host.text import line_feed_rest, read_text

ANSWER_BYTES_MAX: Final = 100


def has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def confirm(question: str, *, prompt: str = "Type yes:", accepts_y: bool = False) -> bool | None:
    """Asks on standard error, and returns whether the answer is yes, or None if the input has ended. Blocking.

    It reads from a pipe too. A command that needs a person's answer checks `has_terminal` first.
    """
    if sys.stdout is not None:
        sys.stdout.flush()  # The question refers to the output before it.
    print(f"{question} {prompt} ", end="", file=sys.stderr, flush=True)
    line = b"" if sys.stdin is None else sys.stdin.buffer.readline(ANSWER_BYTES_MAX)
    if not line:
        return None
    answer = read_text(line + line_feed_rest(line), lenient=True).strip().lower()
    return answer == "yes" or (accepts_y and answer == "y")
