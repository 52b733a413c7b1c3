"""Generates docs/api.md, which lists the supported operations and the unsupported ones of AWS."""

import textwrap
from collections import Counter
from collections.abc import Sequence
from typing import Final

from keycluster.cluster.schema.operations import Operation, Plane, Service
from tools.api import Api

_KINDS: Final = {Plane.DATA: "use", Plane.READ: "read", Plane.WRITE: "change", Plane.OPERATOR: "operator"}

_PAGE: Final = """\
# Operations

A region serves {aws} of AWS KMS's {all} operations, {iam} of AWS IAM's and {sts} of AWS STS's, and {own} of its own:
{operators} for operators, the others for accounts: their HSM clusters, who may do what, and who the nodes are.

| kind | how it is carried out |
| --- | --- |
| use | Any node answers at once, from its own state. |
| read | Any node answers, as soon as every serving node has applied what the answer shows. |
| change | The nodes agree on it first. When the call returns, every serving node acts on it. |
| operator | Asks or changes the region itself. It needs an operator's access key. |

"Key" has the states in which a key allows the operation. "API" is where it is served: at the native API, or at both the
native one and AWS's. IAM and STS are written as at the native API and in policies, with their service before the name.

| operation | what it does | key | kind | API |
| --- | --- | --- | --- | --- |
{rows}

## Not served

{missing}Of IAM and STS, some operations are served without all of their members.
A request that uses one of these is refused:

{refused}

---

Made by `make api` from `cluster/schema/operations.py` and `tools/kms_api.txt`.
"""


def write_docs_page(api: Api, operations: Sequence[Operation]) -> str:
    served = {operation.name for operation in operations}
    by_service = Counter(operation.service for operation in operations)
    missing = [name for name in api.operations if name not in served]
    return _PAGE.format(
        aws=len(api.operations) - len(missing),
        all=len(api.operations),
        iam=by_service[Service.IAM],
        sts=by_service[Service.STS],
        own=by_service[Service.KEYCLUSTER],
        operators=sum(operation.plane is Plane.OPERATOR for operation in operations),
        rows="\n".join(map(_row, operations)),
        missing=textwrap.fill(", ".join(missing), 120) + ".\n\n" if missing else "",
        refused="\n".join(_refused(operation) for operation in operations if operation.refused),
    )


def _refused(operation: Operation) -> str:
    members = ", ".join("".join(map(str.capitalize, name.split("_"))) for name in operation.refused)
    return textwrap.fill(f"- {operation.name}: {members}", 120, subsequent_indent="  ")


def _row(operation: Operation) -> str:
    states = "no key" if operation.key_states is None else operation.key_states.value
    apis = "both" if operation.is_aws else "native"
    return f"| {operation.name} | {operation.summary} | {states} | {_KINDS[operation.plane]} | {apis} |"
