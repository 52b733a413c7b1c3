"""Decides whether a caller may perform an action. The request server checks first, and `apply` again (security.md, 7).

The decision follows from the key policy, the caller's policies and grants (`cluster/policies/deciding.py`). Both sides
call `authorise_on_key` for a key and `authorise_on` for any other resource, so they reach the same decision.
`is_root_by_default` is a fast path for the most common case: an account's root under the default key policy. It
must not be taken if the region has a guardrail.

A version 1 region needs no special rules, because every caller there is its account's root, and every key has the
default policy or an equivalent one.

Actions on the region itself need an operator's access key (`authorise_operator`).
"""

from collections.abc import Callable
from dataclasses import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.denials import denial, owner_suspended, precedes_resource_policy
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.scopes import check_scope
from keycluster.cluster.policies import AccessRequest, Context, Decision, Policy, Reason
from keycluster.cluster.policies.condition_keys import SUSPENSION
from keycluster.cluster.policies.deciding import allows_by_name
from keycluster.cluster.schema.accounts.records import suspended_source
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.sessions import is_session_token
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord, is_confirmed
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import (
    NOT_READY,
    AccessDeniedException,
    ExpiredTokenException,
    KeyUnavailableException,
    UnrecognizedClientException,
)


def is_root_by_default(caller: Caller, key: KeyRecord) -> bool:
    """Whether the caller is the root of the key's account and the key has the default policy, so all is allowed."""
    return key.policy is None and key.account == caller.account and caller.is_root


def judge_on_key(
    subject: Subject,
    action: str,
    key: KeyRecord,
    *,
    arn: str,
    policy: Policy,
    context: Context,
    grant: Callable[[], str],
) -> tuple[AccessRequest, Decision]:
    """Evaluates `action` on `key` against its key policy `policy`, the identity policies and grants.

    `grant` looks up a grant that allows the action (`grants.py`).
    """
    question = subject.request(action, arn, key.account, context)
    return question, subject.decide(question, policy, grant)


def authorise_on_key(
    subject: Subject,
    action: str,
    key: KeyRecord,
    *,
    arn: str,
    policy: Policy,
    context: Context,
    grant: Callable[[], str],
) -> Decision:
    """Returns the decision of `judge_on_key` if it allows the action.

    Otherwise raises AccessDeniedException. For another account's key, it is `HiddenKeyDenied` or `OwnerSuspended`.
    """
    question, verdict = judge_on_key(subject, action, key, arn=arn, policy=policy, context=context, grant=grant)
    if verdict.allowed:
        return verdict
    if (if_active := without_suspension(subject, question, verdict)) is not None:
        # Account rule A9: `*` would let every tenant learn that a customer hasn't paid.
        is_named = grant() or allows_by_name(if_active, policy, subject.budget.for_decision())
        if is_named and subject.decide(if_active, policy, grant).allowed:
            raise owner_suspended(question, verdict)
    if subject.principal.account != key.account and precedes_resource_policy(verdict):
        # The caller's Deny may test the key's tags. Its account may learn that only if it could use the key anyway.
        of_key = Subject(subject.principal, subject.budget).decide(question, policy, grant)
        if not of_key.allowed and of_key.reason is not Reason.NO_IDENTITY_POLICY:
            verdict = of_key
    raise denial(question, verdict, is_trusted=True)


def without_suspension(subject: Subject, question: AccessRequest, verdict: Decision) -> AccessRequest | None:
    """Returns the request as if the key's account were active, or None unless another account's suspension denied it.

    Its decision may only choose the denial's message.
    """
    owner, context = question.account, question.context
    if (
        verdict.reason is not Reason.SUSPENDED
        or subject.principal.account == owner
        or subject.budget.version < features.NAMED_SUSPENSIONS.since
    ):
        return None
    return replace(question, context=lambda *key: () if key == (SUSPENSION, owner) else context(*key))


def judge_on(subject: Subject, action: str, resource: str, context: Context) -> tuple[AccessRequest, Decision]:
    """Evaluates `action` on a resource that has no policy of its own and belongs to the caller's account.

    `resource` is an ARN or `*`.
    """
    question = subject.request(action, resource, subject.principal.account, context)
    return question, subject.decide(question, None)


def authorise_on(subject: Subject, action: str, resource: str, context: Context) -> None:
    """Raises AccessDeniedException unless the caller may perform `action` on a resource that has no policy."""
    question, verdict = judge_on(subject, action, resource, context)
    if not verdict.allowed:
        raise denial(question, verdict)


def further_actions(body: Body | None, version: int) -> tuple[str, ...]:
    """Returns the additional actions that identity policies must allow for a command that targets no key.

    Source: AWS KMS API Reference, "Required permissions". The other operations that need a second permission need it on
    a second key or on an alias.
    """
    needs_tagging = isinstance(body, CreateKey) and body.tags and version >= features.CREATE_KEY_TAG_PERMISSION.since
    return ("kms:TagResource",) if needs_tagging else ()


def check_credential(state: StateReader, caller: Caller, now: ClusterTime, version: int) -> AccessKeyRecord:
    """Looks up the caller's access key again and returns its record.

    Raises UnrecognizedClientException if the key is deleted, inactive or revoked, if it has changed since the caller
    was authenticated, or if its user or role is deleted. Raises ExpiredTokenException for an expired session.
    """
    access_key = load_access_key(state, caller.access_key_id)
    may_be_renamed = access_key is not None and is_session_token(access_key) and version >= features.CURRENT_ARNS.since
    if (
        access_key is None
        or not access_key.active
        or access_key.version != caller.credential_version
        or access_key.account != caller.account
        or (access_key.principal != caller.principal and not may_be_renamed)
        or access_key.identity != caller.identity
        or not still_stands(state, access_key)
    ):
        raise UnrecognizedClientException("The security token included in the request is invalid.")
    check_end(access_key, now)
    return access_key


def check_active(state: StateReader, access_key: AccessKeyRecord, *, is_operators: bool) -> None:
    """Raises AccessDeniedException if a suspension stops the access key. `is_operators` describes the operation.

    Account rule A3: operators keep their operations. Otherwise suspending their own account would lock them out.
    """
    if access_key.scope or (access_key.operator and is_operators):
        return
    if (suspended := suspended_source(state, access_key)) == access_key.account:
        raise AccessDeniedException(f"Account {suspended} is suspended or closed. Ask the region's operator.")
    if suspended is not None:  # The session's own account reads this in its trail.
        raise AccessDeniedException("The credentials that started this session can't be used at present")


def check_confirmed(region: RegionRecord, access_key: AccessKeyRecord | None) -> None:
    """Raises KmsError if the caller is blocked until an operator confirms the region's restore.

    `access_key` is None if the caller presented an identity token.
    """
    if region.held_before if access_key is None else not is_confirmed(region, access_key):
        if region.version >= features.ROLLBACK_DETECTION.since:
            raise KeyUnavailableException(NOT_READY)
        raise UnrecognizedClientException("The security token included in the request is invalid.")


def check_end(access_key: AccessKeyRecord, now: ClusterTime) -> None:
    """Raises ExpiredTokenException if the access key has expired, or belongs to an expired session."""
    if access_key.valid_until and access_key.valid_until <= now:
        raise ExpiredTokenException("The access key has expired")
    if access_key.expires and access_key.expires <= now:
        raise ExpiredTokenException("The security token included in the request is expired")


def authorise_operator(access_key: AccessKeyRecord, action: str) -> None:
    """Raises AccessDeniedException unless the access key is an operator's, which may act on the region itself."""
    if access_key.scope:
        check_scope(access_key.scope, action.removeprefix("keycluster:"))
    elif not access_key.operator:
        raise AccessDeniedException(
            f"User: {access_key.principal} is not authorized to perform: {action} because its access key is not an "
            "operator's"
        )
