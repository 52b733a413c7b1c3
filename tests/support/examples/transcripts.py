"""Runs the `console` blocks of a guide, and compares each command's output with the page's.

Ids, passwords, dates and spacing may differ. `…` stands for any text. `GUIDE_OUTPUT=rewrite` updates the page instead.
"""

import os
import re

from tests.support.examples.pages import ROOT
from tests.support.shown_output import matches

STEP = re.compile(r"^(?:# on (.*)\n)?\$ ((?:.*\\\n)*.*)\n((?:(?!\$ |# on |```).*\n)*)", re.MULTILINE)


def follow_guide(name, run, *, steps=None, skip=0):
    """Calls `run(command, place)`, which returns the output, for the first `steps` commands. Returns their number.

    The first `skip` of those commands are counted, but not run.
    """
    path, place, count = ROOT / "docs" / name, None, 0
    rewrites = os.environ.get("GUIDE_OUTPUT") == "rewrite"

    def step(match):
        nonlocal place, count
        place, count, shown = match[1] or place, count + 1, match[3]
        if count <= skip:
            return match[0]
        printed = run(match[2].replace("\\\n", " "), place)
        if matches(shown, printed):
            return match[0]
        assert rewrites, f"{name}: `{match[2]}` printed:\n{printed}"
        return match[0].removesuffix(shown) + printed

    page = STEP.sub(step, path.read_text(), count=steps or 0)
    assert count > skip
    if rewrites:
        path.write_text(page)
    return count
