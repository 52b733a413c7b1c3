"""Finds the user or role that an IAM request names."""

from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord
from keycluster.cluster.state_machine.iam.targets import IamTargets
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.invocation import Invocation


def user_asked_for(call: Invocation, name: str | None) -> str:
    """Returns `name` or, if it is None, the caller's own name. In that case the caller must be a user."""
    if name is not None:
        return name
    if ":user/" not in call.caller.principal:
        raise ValidationException("Must specify userName when calling with non-User credentials")
    return call.caller.principal.rpartition("/")[2]


def targets_of(call: Invocation) -> IamTargets:
    """Returns the lookups that authorise the operation on what they find."""
    return IamTargets(call.node.view, partition_of(call), call.caller.account, call.authorise_on)


def find_user(call: Invocation, name: str) -> UserRecord:
    return targets_of(call).user(name)


def find_role(call: Invocation, name: str) -> RoleRecord:
    return targets_of(call).role(name)


def partition_of(call: Invocation) -> str:
    return call.node.region_record.partition
