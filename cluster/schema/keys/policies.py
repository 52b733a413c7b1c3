"""The command and operations for key policies."""

from typing import Annotated, Final

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    request_only,
    write,
)
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.versions import Since
from keycluster.cluster.wire.errors import DependencyTimeoutException


class PutKeyPolicy(Body, frozen=True, tag=12):
    key: str
    policy: str
    bypasses_lockout_check: Annotated[bool, Since(2)] = False  # If true, the policy may lock the caller out.


DECLARATIONS: Final = (
    write(
        PutKeyPolicy,
        kms_operation("PutKeyPolicy", "Replaces a key's policy.", KeyStates.ANY, DependencyTimeoutException),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,), new_policy=body.policy),
        recorded={
            "key_id": lambda body: body.key,
            "policy_name": request_only,
            "policy": lambda body: body.policy,
            "bypass_policy_lockout_safety_check": lambda body: body.bypasses_lockout_check,
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        kms_operation(
            "GetKeyPolicy", "Returns a key's policy as a JSON string.", KeyStates.ANY, DependencyTimeoutException
        ),
        recorded=("key_id", "policy_name"),
        resources=("key_id",),
    ),
    read(
        kms_operation(
            "ListKeyPolicies",
            "Lists a key's policy names. The only one is `default`.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        recorded=("key_id", "limit", "marker"),
        resources=("key_id",),
    ),
)
