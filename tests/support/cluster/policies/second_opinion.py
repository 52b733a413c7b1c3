"""Evaluates policies with an independent IAM simulator, the npm package `@cloud-copilot/iam-simulate`.

The package is under the AGPL, so it is neither part of this project nor a dependency. To use it, install it in a
separate directory and set `IAM_SIMULATE` to that path. It runs as a separate process and receives only JSON.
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
"""The simulator knows the encryption context's condition key but drops it from requests. It is given principal tags
with the same names instead, which conditions treat alike."""


def _simulation(case: Case) -> str:
    """Encodes a case in the simulator's input format."""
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
    # The simulator doesn't know that a root user has every permission.
    own = [*case.own, _EVERYTHING] if asker.is_root else case.own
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
    """Returns, for each case, whether the simulator allows it, or the simulator's error."""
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
