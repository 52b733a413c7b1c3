"""The README's quick start runs outside the checkout, from a wheel and from `pip install git+file://…`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.packaging import ROOT, copy_sources
from tests.support.processes import ServerProcess
from tests.support.programs import program
from tests.support.site.page import blocks

pytestmark = pytest.mark.timeout(1_200)
README = (ROOT / "README.md").read_text()


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_quick_start(source: str, tmp_path: Path) -> None:
    checkout, home = tmp_path / "checkout", tmp_path / "home"
    checkout.mkdir()
    copy_sources(checkout)
    subprocess.run([sys.executable, "-m", "venv", home / ".venv"], check=True)
    pip = [home / ".venv/bin/pip", "--quiet", "--disable-pip-version-check"]
    if source == "wheel":
        subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, checkout], check=True)
        [requirement] = tmp_path.glob("*.whl")
    else:
        commit = "git init -q && git add . && git -c user.name=test -c user.email=test@example.net commit -qm sources"
        subprocess.run(["sh", "-c", commit], cwd=checkout, check=True)
        requirement = f"git+file://{checkout}"
    subprocess.run([*pip, "install", requirement], check=True)
    checkout.rename(tmp_path / "gone")

    start, use, use_aws = blocks("sh", README)["Quick start"]
    [script] = blocks("python", README)["Quick start"]
    variables = {"HOME": str(home), "PATH": f"{Path(program('aws')).parent}:{os.defpath}", "SCRIPT": script}
    start = start.replace("keycluster dev", "exec keycluster dev")
    with ServerProcess("-c", f"cd {home}\n{start}", log=tmp_path / "dev.log", program=("bash",), env=variables) as dev:
        dev.wait_for_line("Ctrl-C")
        rest = 'python -c "$SCRIPT"\nkeycluster config template keycluster.service'
        commands = ["bash", "-euo", "pipefail", "-c", f"source .venv/bin/activate\n{use}{use_aws}{rest}"]
        shown = subprocess.run(commands, cwd=home, env=variables, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(r"""^hello\n"arn:aws:kms:.*"\nb'4111 1111'$""", shown, re.MULTILINE)
    assert f"ExecStart={home}/.venv/bin/keycluster node " in shown
