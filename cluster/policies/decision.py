"""The result of `decide`."""

from enum import Enum

from msgspec import Struct

from keycluster.cluster.policies.document import PolicyKind


class Reason(Enum):
    """The reason for a decision. The names are stored in audit records and outcomes."""

    ALLOWED = "a statement allows it"
    GRANTED = "a grant allows it"
    ROOT = "an account's root may do everything in its account"
    DENIED = "a statement denies it"
    ROOT_TAKES_NO_ROLE = "an account's root can't assume a role"
    NO_RESOURCE_POLICY = "no statement of the resource's policy allows it"
    NO_IDENTITY_POLICY = "no statement of an identity policy allows it"
    OVER_BUDGET = "evaluating the policies for this request exceeds the step budget"
    OWNER_REPAIRS = "an account's root may read and replace a key policy that is over the step budget"
    OUTSIDE_BOUNDARY = "no statement of the permissions boundary allows it"
    OUTSIDE_SESSION_POLICY = "no statement of a session policy allows it"
    TOO_MANY_POLICIES = "the principal's managed, group and session policies are too complex together"
    SESSION_POLICY_DELETED = "a managed policy that limits the session has been deleted"
    AMBIGUOUS_TAG = "a policy tests a tag that the request sets to several values, under keys that differ only in case"
    AMBIGUOUS_CONTEXT = (
        "a policy tests a name that the encryption context has several values for, under names that differ only in case"
    )
    NOT_FOR_IAM = "credentials from GetSessionToken can't call IAM"
    AUDITOR = "an auditor may read everything in the account, and do nothing else"
    SUSPENDED = "the account is suspended"
    SOURCE_UNUSABLE = "the credentials that started the session can't be used at present"


class LimitKind(Enum):
    """The kinds of policy that limit a principal's permissions, and never grant any."""

    BOUNDARY = "permissions boundary"
    SESSION = "session policy"
    GUARDRAIL = "guardrail"
    """It has only Deny statements, and isn't among a subject's limits, each of which must allow a request."""


class Decision(Struct, frozen=True, gc=False):
    """An authorisation decision, with the statement or grant that decided it, or the permission that is missing."""

    allowed: bool
    reason: Reason
    kind: PolicyKind | None = None
    """The kind of policy that contains the deciding statement. The next three fields also describe that statement."""
    policy: str = ""
    """The policy's name."""
    statement: int = 0
    """The statement's position in the policy, counted from 1."""
    sid: str = ""
    grant: str = ""
    """The id of the grant that allows the request, if one does."""
    limit: LimitKind | None = None
    """Set if a permissions boundary, a session policy or the guardrail denied the request, explicitly or implicitly."""
