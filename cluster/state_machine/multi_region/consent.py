"""Decides whether another region may create a replica key in this region, or make a local replica the primary.

By default, both requests are allowed for every account that operators have enabled for replication with that region.
An account can restrict the requests by creating an IAM role that is named after the other region. Each request is then
authorised against that role's permissions, although nobody assumes the role. The ARN of the caller in the other region
plays no part.

Both requests carry a tenant's call, so this region's guardrail and suspensions apply (account rules A3 and A8). The
guardrail sees that role as the caller, or else the account's root. Updates of an existing replica need no consent: one
that missed a rotation couldn't decrypt the other regions' data.
"""

from dataclasses import replace
from typing import Any, Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.authorise import authorise_on
from keycluster.cluster.authorisation.denials import denial
from keycluster.cluster.authorisation.guardrail import guardrail_of
from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.principal_policies import load_identity_policies
from keycluster.cluster.authorisation.principals import Subject, compile_subject, principal_for
from keycluster.cluster.authorisation.request_context import Values, values_of_new_replica
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import LOCKED_OUT, PolicyKind, Reason, root
from keycluster.cluster.schema.accounts.records import is_suspended
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord, load_identity, load_role, load_user
from keycluster.cluster.schema.keys.records import KeyRecord, ReplicaOffer
from keycluster.cluster.state_machine.accounts.register import check_not_closed
from keycluster.cluster.state_machine.iam.identities import is_missing
from keycluster.cluster.state_machine.keys.policies import policy_fields
from keycluster.cluster.state_machine.multi_region.replicas import creation_actions
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import AccessDeniedException, MalformedPolicyDocumentException

ROLE_PREFIX: Final = "replicas-from-"
ADMINISTRATORS_MAX: Final = 16
"""The number of a policy's users and roles that the lockout check tries."""

_OF_LINK: Final[Values] = {("aws:SecureTransport", ""): ("true",), ("aws:SourceIp", ""): ()}
"""Links always use TLS, and don't carry the caller's address."""


def check_account(transition: Transition, account: AccountId) -> None:
    """Raises KmsError unless the account is active here."""
    check_not_closed(transition.state, account)
    if transition.version >= features.GUARDED_REPLICAS.since and is_suspended(transition.state, account):
        raise AccessDeniedException(
            f"Account {account} is suspended in region {transition.region.region}. Ask that region's operator."
        )


def check_new_replica(transition: Transition, replica: KeyRecord, offer: ReplicaOffer, region: str) -> None:
    """Raises AccessDeniedException unless the account and the guardrail let `region` create this replica here.

    The account controls that with the permissions of an optional IAM role that is named after `region`.
    """
    role = load_role(transition.state, replica.account, ROLE_PREFIX + region)
    subject = _requester(transition, replica, role)
    values = values_of_new_replica(replica, bypasses_lockout_check=offer.bypasses_lockout_check)
    for action in creation_actions(offer):
        authorise_on(subject, action, "*", transition.context(values))


def replica_policy(transition: Transition, replica: KeyRecord, offer: ReplicaOffer) -> dict[str, Any]:
    """Converts the key policy that was sent with ReplicateKey to the policy fields of the new replica's stored record.

    The users and roles that the policy names must exist in this region.
    """
    arn = transition.arn(replica)
    try:
        return policy_fields(transition, offer.policy, arn=arn, account=replica.account, bypasses_lockout_check=True)
    except MalformedPolicyDocumentException as error:
        # These raise again if the fault is in the text, or an issuer is missing. Otherwise a principal is missing.
        document = read_new_policy(offer.policy or "", PolicyKind.KEY, transition.version)
        check_issuers(transition.state, document, transition.version)
        names = document.names
        # The refusal leaves this region, and the link covers only the key's account.
        own = (one.arn for one in names if one.account == replica.account and is_missing(transition.state, one))
        raise MalformedPolicyDocumentException(
            f"The replica's policy names {next(own, 'a user or role of another account')}, which doesn't exist in "
            f"region {transition.region.region}. IAM is regional: create it there, or remove it from the policy.",
            until=(features.REPLICA_POLICY_ERROR.since, error.message_in(transition.version)),
        ) from None


def check_lockout(transition: Transition, replica: KeyRecord) -> None:
    """Performs the key policy lockout safety check for a new replica.

    Raises MalformedPolicyDocumentException unless the account's root, or a user or role that the key policy names,
    could replace that policy.
    """
    subjects = [_root(transition, replica)]
    for arn, unique_id in replica.policy_names[:ADMINISTRATORS_MAX]:
        identity = load_identity(transition.state, unique_id)
        load_owner = load_role if ":role/" in arn else load_user
        owner = None if identity is None else load_owner(transition.state, identity.account, identity.name)
        if owner is not None:
            subjects.append(_subject(transition, owner))
    policy, context = (
        policy_of(replica, transition.region.partition, transition.budget),
        transition.key_context(replica),
    )
    for subject in subjects:
        request = subject.request("kms:PutKeyPolicy", transition.arn(replica), replica.account, context)
        if subject.decide(request, policy).allowed:
            return
    raise MalformedPolicyDocumentException(LOCKED_OUT)


def check_new_primary(transition: Transition, key: KeyRecord, region: str) -> None:
    """Raises AccessDeniedException unless the account and the guardrail let `region` make this replica the primary.

    If the account has an IAM role named after `region`, that role must be allowed UpdatePrimaryRegion on the key. If
    there is no such role, the request is refused only if the key policy or the guardrail explicitly denies that action
    to the account's root.
    """
    role = load_role(transition.state, key.account, ROLE_PREFIX + region)
    subject = _requester(transition, key, role)
    context = transition.key_context(key, {("kms:PrimaryRegion", ""): (transition.region.region,)})
    request = subject.request("kms:UpdatePrimaryRegion", transition.arn(key), key.account, context)
    decision = subject.decide(request, policy_of(key, transition.region.partition, transition.budget))
    if not decision.allowed and (role is not None or decision.reason is not Reason.NO_RESOURCE_POLICY):
        raise denial(request, decision)


def _requester(transition: Transition, key: KeyRecord, role: RoleRecord | None) -> Subject:
    """Returns the subject that stands for the caller in the other region."""
    subject = _root(transition, key) if role is None else _subject(transition, role)
    if transition.version < features.GUARDED_REPLICAS.since:
        return subject
    return replace(subject, guardrail=guardrail_of(transition.state, transition.region), guardrail_values=_OF_LINK)


def _root(transition: Transition, key: KeyRecord) -> Subject:
    return Subject(root(key.account, transition.region.partition), transition.budget)


def _subject(transition: Transition, owner: UserRecord | RoleRecord) -> Subject:
    principal = principal_for(owner, transition.region.partition, "replication")
    return compile_subject(principal, load_identity_policies(transition.state, owner), budget=transition.budget)
