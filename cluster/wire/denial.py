"""The cause of an AccessDeniedException. It goes into an audit record, and never to the caller."""

from typing import ClassVar

from msgspec import Struct

from keycluster.cluster import features


class Denial(Struct, frozen=True, array_like=True):
    since: ClassVar[int] = features.DENIAL_CAUSES.since

    account: str
    """The account that owns the deciding policy. Only its trail gets the denial."""
    action: str
    resource: str
    reason: str
    """The name of a `policies.Reason`."""
    policy_type: str = ""
    """The type of the policy that has the deciding statement, or lacks an Allow. Empty if no policy decided."""
    policy_name: str = ""
    statement: int = 0
    """The position of the Deny statement, counted from 1, or 0 if there is none."""
    sid: str = ""
