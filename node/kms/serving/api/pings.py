"""Recognises the ping of a client that may not call NodeStatus, so that it is neither audited nor counted.

A client pings a silent node with NodeStatus, and takes any response as a sign of life. Clients of all releases send it
without input, and with the longest deadline.
"""

from typing import Final

from msgspec import Raw

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.cluster.wire.frames import DEADLINE_MS_MAX, Failure, Request
from keycluster.node.kms.audit.gate import STATUS

DENIED_PING: Final = Failure(
    AccessDeniedException.code, "NodeStatus needs an operator's access key whose scope allows it", False
)
"""The response. It isn't nil, because a real call with a long timeout looks the same, and needs its error."""
_NO_INPUT: Final = Raw(b"\x80")


def is_denied_ping(request: Request[Raw], key: AccessKeyRecord) -> bool:
    if request.operation != STATUS or request.deadline_ms != DEADLINE_MS_MAX or request.input != _NO_INPUT:
        return False
    return key.scope not in OPERATIONS[STATUS].scopes if key.scope else not key.operator
