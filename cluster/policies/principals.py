"""Principals: the caller of a request, and the users and roles that a policy names.

A user or role is identified by its unique id, never by its name, so a policy that named a deleted user gives nothing to
a new user of the same name. A stored policy therefore keeps the unique id of each ARN in `Document.names`, and is
compiled with them.
"""

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from msgspec import Struct

from keycluster.cluster.wire.arn import Arn

EVERYBODY = "*"
LINKED_PATH: Final = "/aws-service-role/"
"""The path prefix of service-linked roles, which is followed by the service principal. CreateRole rejects it
(`schema/iam/services.py`)."""
SERVICE: Final = "AWSService"
ROLES_ANYWHERE: Final = "rolesanywhere.amazonaws.com"


@dataclass(frozen=True, slots=True)
class Principal:
    """The caller of a request, as policies see it. Create one with `root`, `user`, `session` or `web_identity`."""

    account: str
    """The principal's account. Empty for a web identity, which doesn't belong to one."""
    arn: str
    """The ARN that AWS displays; for a role session, `arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION`."""
    identity_arn: str
    """The value of `aws:PrincipalArn`: the role's ARN for a session, otherwise `arn`."""
    user_id: str
    """The value of `aws:userid`: the account id, `AIDA…`, or `AROA…:SESSION`."""
    user_name: str
    """The value of `aws:username`. Empty except for users."""
    type: str
    """The value of `aws:PrincipalType`: `Account`, `User`, `AssumedRole`, `FederatedUser` or `AWSService`."""
    itself: tuple[str, ...]
    """The names by which an Allow applies directly to this principal, rather than by delegation to its account."""
    chain: tuple[str, ...]
    """The names by which a Deny applies to this principal: its account, its user or role, and its session."""
    service: str = ""
    """The service that is acting for the account, such as `objects.amazonaws.com`. Empty if there is none."""
    anchor: str = ""
    """The value of `aws:SourceArn`: the trust anchor's ARN, for a certificate's holder."""

    @property
    def is_root(self) -> bool:
        return self.type == "Account"

    @property
    def is_web_identity(self) -> bool:
        return not self.account


@lru_cache(maxsize=1_024)
def root(account: str, partition: str = "aws") -> Principal:
    """Returns the principal of an account's root."""
    arn = f"arn:{partition}:iam::{account}:root"
    return Principal(account, arn, arn, account, "", "Account", (EVERYBODY, account), (EVERYBODY, account))


def user(arn: str, unique_id: str) -> Principal:
    """Returns the principal of a user, from `arn:aws:iam::ACCOUNT:user/PATH/NAME` and its unique id (`AIDA…`)."""
    account = Arn.of(arn).account
    name = arn.rpartition("/")[2]
    itself = (EVERYBODY, unique_id)
    return Principal(account, arn, arn, unique_id, name, "User", itself, (*itself, account))


def session(role_arn: str, unique_id: str, name: str) -> Principal:
    """Returns the principal of a role session, from the role's ARN and unique id (`AROA…`) and the session's name."""
    partition, _, _, account, path = Arn.of(role_arn)
    role = path.rpartition("/")[2]
    arn = f"arn:{partition}:sts::{account}:assumed-role/{role}/{name}"
    user_id = f"{unique_id}:{name}"
    itself: tuple[str, ...] = (EVERYBODY, unique_id, user_id)
    service = path.split("/")[2] if path.startswith(f"role{LINKED_PATH}") else ""
    if service:
        itself = (*itself, service)
    return Principal(account, arn, role_arn, user_id, "", "AssumedRole", itself, (*itself, account), service)


def as_service(principal: Principal, service: str) -> Principal:
    """Adds the service's name to a principal from a service's own account, for a request to assume a role.

    That account's root is the service itself. It needs no identity policy, and only statements that name the service
    allow it.
    """
    if principal.is_root:
        return replace(principal, type=SERVICE, itself=(service,), chain=(*principal.chain, service))
    return replace(principal, itself=(*principal.itself, service), chain=(*principal.chain, service))


def web_identity(provider_arn: str) -> Principal:
    """Returns the principal that presents a token of an OIDC provider, `arn:aws:iam::ACCOUNT:oidc-provider/ISSUER`.

    Only a trust policy that names the provider can allow it: `*` covers only callers that have credentials.
    """
    arn = provider_arn
    return Principal("", arn, arn, "", "", "FederatedUser", (arn,), (EVERYBODY, arn))


def certificate_holder(anchor_arn: str) -> Principal:
    """Returns the principal that presents a certificate to a trust anchor.

    Only a trust policy that names the service can allow it. It has the anchor's account, so that a guardrail's or a
    trust policy's Deny for that account applies.
    """
    account, chain = Arn.of(anchor_arn).account, (EVERYBODY, ROLES_ANYWHERE)
    return Principal(
        account, anchor_arn, anchor_arn, "", "", SERVICE, (ROLES_ANYWHERE,), (*chain, account), anchor=anchor_arn
    )


class NamedIdentity(Struct, frozen=True, gc=False):
    """A user or role that a policy names as a principal. Its unique id is stored with the policy."""

    arn: str
    """The ARN as written in the policy, which is also its key in the `unique_ids` of `compile_policy`."""
    account: str
    is_role: bool
    """True for a role or role session, false for a user."""
    name: str
    path: str | None
    """The path, which begins and ends with `/`. None for a role session, whose ARN has no path."""
    session: str = ""
    """The session's name, if the policy names one."""
