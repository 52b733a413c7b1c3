"""Runs the commands and programs in pages of the manual, exactly as printed."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.examples.warm_shell import warm_shell
from tests.support.shown_output import check_shown_output

ROOT = Path(__file__).resolve().parents[3]
PAGE_SECONDS_MAX = 240  # Covers all commands of a page; each starts a process.
REFUSED = re.compile(r"^(keycluster .*?) +# refused.*$", re.MULTILINE)
SEPARATOR = "(end of a block)"


def beside_region(endpoints: Path, folder: Path) -> Path:
    """Sets up a directory like the reader's, with the region's files in `my-region`."""
    (folder / "my-region").mkdir()
    (folder / "my-region/endpoints.json").symlink_to(endpoints)
    (folder / "my-region/ca.pem").symlink_to(json.loads(endpoints.read_text())["ca_file"])
    return folder


def run_page(name: str, folder: Path, *, programs_in: Mapping[str, str] | None = None) -> str:
    """Runs a page from top to bottom: its commands as one script, then its programs. Returns their output.

    The region already runs, so commands that set up, test or start one are skipped. So are commands that need a tool
    which isn't installed; tools may also be in `folder`. A command with the comment `refused` must fail. `programs_in`
    replaces the shell's environment for the programs. Each block must print the output that the page shows below it.
    """
    page = (ROOT / name).read_text()
    blocks = re.findall(r"```(sh|python)\n(.*?)```", page, re.DOTALL)
    commands = [
        text
        for language, text in blocks
        if language == "sh" and not re.search(r"^make |^keycluster dev ", text, re.MULTILINE)
        if "$(jq " not in text or shutil.which("jq")
    ]
    programs = [text for language, text in blocks if language == "python"]
    assert commands
    assert programs
    output = run_commands(page, commands, folder)
    for program in programs:
        printed = _run([sys.executable, "-c", program], folder, programs_in or _variables(folder, os.environ["PATH"]))
        check_shown_output(page, program, printed)
        output += printed
    return output


def run_commands(page: str, commands: list[str], folder: Path) -> str:
    """Runs some blocks of a page's text as one script, and checks their output as `run_page` does."""
    with warm_shell() as path:
        script = REFUSED.sub(r"if \1; then exit 9; fi", f"printf '{SEPARATOR}'\n".join(commands))
        outputs = _run(["bash", "-euo", "pipefail", "-c", script], folder, _variables(folder, path)).split(SEPARATOR)
    for block, printed in zip(commands, outputs, strict=True):
        check_shown_output(page, block, printed)
    return "".join(outputs)


def _variables(folder: Path, path: str) -> dict[str, str]:
    as_a_reader = {"KEYCLUSTER_ACCEPT_RISKS": "", "AWS_EC2_METADATA_DISABLED": "true"}
    return {**os.environ, "PATH": f"{folder}{os.pathsep}{path}", **as_a_reader}


def _run(command: list[str], folder: Path, environment: Mapping[str, str]) -> str:
    """Returns standard output and standard error together, as a terminal shows them."""
    done = subprocess.run(
        command,
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PAGE_SECONDS_MAX,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout
