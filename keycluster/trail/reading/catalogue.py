"""The event names that can occur in a trail, and which of them are writes.

Names are those in `OPERATIONS`, such as `iam:CreateUser`. A record has only the part after the colon.
"""

from typing import Final

from keycluster.cluster.schema.operation import Plane, Scope
from keycluster.cluster.schema.operations import AUDITED_WRITES, COMMANDS, OPERATIONS

WRITES: Final = frozenset(AUDITED_WRITES)
REGION_WRITES: Final = WRITES.difference(OPERATIONS)
"""Writes that the region itself initiates."""

METADATA_READS: Final = (
    frozenset(name for name, one in OPERATIONS.items() if one.plane is Plane.READ or Scope.READ in one.scopes) - WRITES
)

MATERIAL_USES: Final = frozenset(
    name for name in OPERATIONS if name in ("Encrypt", "Decrypt", "ReEncrypt") or name.startswith("GenerateDataKey")
)
"""The operations that encrypt or decrypt with a key's material."""

OTHER_EVENTS: Final = frozenset(
    {
        "LogIn",
        "JoinRegion",
        "PreviewJoin",
        "RefusedRequests",
        "DescribeTrails",
        "ListPublicKeys",
        "AuditTrailGap",
        "AuditTrailFork",
        "ChangeSeals",
        "KeyInventory",
        "Unknown",
    }
)
"""Names of the events that are neither API operations nor writes by the region itself, such as logins."""

UNLOGGED_WRITES: Final = WRITES - {command.event for command in COMMANDS.values()}
"""Operator actions that have no command in the Raft log, so their request ids aren't deduplicated."""
EVENT_NAMES: Final = REGION_WRITES | OTHER_EVENTS | OPERATIONS.keys()


def title_of(name: str) -> str:
    """Returns the `eventName` of an operation's records."""
    return name.rpartition(":")[2]


def name_of(title: str, event_source: str) -> str:
    """Returns the catalogue name for an `eventName`.

    The source matters: IAM and operators both have CreateAccessKey.
    """
    qualified = f"{event_source.partition('.')[0]}:{title}"
    return qualified if qualified in OPERATIONS else title
