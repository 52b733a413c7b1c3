"""Reads the repository's GitHub workflows, so that tests run their exact commands."""

import yaml

from tests.support.paths import TESTS

WORKFLOWS = TESTS.parent / ".github/workflows"


def script_of(workflow: str, job: str, step_id: str) -> str:
    steps = yaml.safe_load((WORKFLOWS / workflow).read_text())["jobs"][job]["steps"]
    [script] = [step["run"] for step in steps if step.get("id") == step_id]
    return script
