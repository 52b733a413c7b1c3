"""Asks another IAM simulator, the npm package `@cloud-copilot/iam-simulate`, what comes of a policy.

It is under the AGPL, so it is no part of this project and no dependency. Whoever wants a second opinion installs it in
a folder of their own, and names that in `IAM_SIMULATE`. It runs as a process of its own and gets plain questions.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from tests.support.cluster.policies.case import Case
from tests.support.cluster.policies.context import WHO

PACKAGE: Final = "@cloud-copilot/iam-simulate"
INSTALLED: Final = Path(os.environ.get("IAM_SIMULATE", "no folder named"))
ANSWERS_S_MAX: Final = 120

_PROGRAM: Final = f"""
import {{ createInterface }} from 'node:readline'
import {{ runSimulation }} from '{PACKAGE}'
for await (const line of createInterface({{ input: process.stdin }})) {{
  const answer = await runSimulation(JSON.parse(line), {{}})
  console.log(JSON.stringify(answer.overallResult ?? answer.errors))
}}
"""

_EVERYTHING: Final = {"Effect": "Allow", "Action": "*", "Resource": "*"}
_PAIR: Final = re.compile("kms:EncryptionContext:", re.IGNORECASE)
"""The simulator leaves an encryption context out of requests, though it knows the condition key. So it is asked about
tags of the same names: conditions treat them alike."""


def _simulation(case: Case) -> str:
    """A question as the simulator wants it."""
    asker = WHO[case.who]
    account = asker.account if case.resource == "*" else case.resource.split(":", 5)[4]
    known = {
        "aws:PrincipalAccount": asker.account,
        "aws:PrincipalArn": asker.identity_arn,
        "aws:PrincipalType": asker.type,
        "aws:ResourceAccount": account,
        "aws:userid": asker.user_id,
        "aws:username": asker.user_name,
        "kms:CallerAccount": asker.account,
    }
    own = [*case.own, _EVERYTHING] if asker.is_root else case.own  # It doesn't know that a root may do everything.
    simulation = {
        "request": {
            "principal": asker.arn,
            "action": case.action,
            "resource": {"resource": case.resource, "accountId": account},
            "contextVariables": {key: value for key, value in known.items() if value} | case.context,
        },
        "identityPolicies": [{"name": "own", "policy": _document(own)}] if own else [],
        "serviceControlPolicies": [],
        "resourceControlPolicies": [],
    }
    if case.on_resource is not None:
        simulation["resourcePolicy"] = _document(case.on_resource, case.version)
    return _PAIR.sub("aws:PrincipalTag/", json.dumps(simulation))


def _document(statements: Any, version: str = "2012-10-17") -> dict[str, Any]:
    return {"Version": version, "Statement": statements}


def is_installed() -> bool:
    return shutil.which("node") is not None and (INSTALLED / "node_modules" / PACKAGE).is_dir()


def second_opinions(cases: Sequence[Case]) -> list[bool | str]:
    """Whether the simulator allows each, or why it gives no answer."""
    done = subprocess.run(
        ["node", "--input-type=module", "--eval", _PROGRAM],
        cwd=INSTALLED,
        input="\n".join(map(_simulation, cases)),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=ANSWERS_S_MAX,
    )
    answers = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(answers) == len(cases)
    return [answer == "Allowed" if isinstance(answer, str) else json.dumps(answer) for answer in answers]
