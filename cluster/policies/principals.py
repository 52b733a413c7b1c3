"""Who asks, and whom a policy names.

A user or role is known by its unique id, never by its name: a policy that named a user who was deleted gives nothing to
a new one of the same name. So a stored policy keeps the unique id behind each ARN in `Document.names`, and is compiled
with them.
"""

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from msgspec import Struct

EVERYBODY = "*"
LINKED_PATH: Final = "/aws-service-role/"
"""Begins the paths of roles that belong to a service: behind it comes the service's principal. Accounts can't make such
roles themselves (`schema/services.py`)."""
SERVICE: Final = "AWSService"


@dataclass(frozen=True, slots=True)
class Principal:
    """Who asks. Make one with `root`, `user`, `session` or `web_identity`."""

    account: str
    """Empty for a web identity, which has none yet."""
    arn: str
    """As AWS shows it: for a role's session `arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION`."""
    identity_arn: str
    """What `aws:PrincipalArn` is: the role's ARN for a session, else `arn`."""
    user_id: str
    """What `aws:userid` is: the account, `AIDA…`, or `AROA…:SESSION`."""
    user_name: str
    """What `aws:username` is. Only users have one."""
    type: str
    """What `aws:PrincipalType` is: `Account`, `User`, `AssumedRole`, `FederatedUser` or `AWSService`."""
    itself: tuple[str, ...]
    """Who has to be named so that an Allow is for the principal itself, not only for its account."""
    chain: tuple[str, ...]
    """Who has to be named so that a Deny is for it: the account, the user or role, and the session."""
    service: str = ""
    """The service that acts for the account, as in `objects.amazonaws.com`. Empty: nobody acts for it."""

    @property
    def is_root(self) -> bool:
        return self.type == "Account"

    @property
    def is_web_identity(self) -> bool:
        return not self.account


@lru_cache(maxsize=1_024)
def root(account: str, partition: str = "aws") -> Principal:
    """The account itself."""
    arn = f"arn:{partition}:iam::{account}:root"
    return Principal(account, arn, arn, account, "", "Account", (EVERYBODY, account), (EVERYBODY, account))


def user(arn: str, unique_id: str) -> Principal:
    """A user, by `arn:aws:iam::ACCOUNT:user/PATH/NAME` and `AIDA…`."""
    account = arn.split(":", 5)[4]
    name = arn.rpartition("/")[2]
    itself = (EVERYBODY, unique_id)
    return Principal(account, arn, arn, unique_id, name, "User", itself, (*itself, account))


def session(role_arn: str, unique_id: str, name: str) -> Principal:
    """A session of a role, by the role's ARN and unique id (`AROA…`) and the session's name."""
    _, partition, _, _, account, path = role_arn.split(":", 5)
    role = path.rpartition("/")[2]
    arn = f"arn:{partition}:sts::{account}:assumed-role/{role}/{name}"
    user_id = f"{unique_id}:{name}"
    itself: tuple[str, ...] = (EVERYBODY, unique_id, user_id)
    service = path.split("/")[2] if path.startswith(f"role{LINKED_PATH}") else ""
    if service:
        itself = (*itself, service)
    return Principal(account, arn, role_arn, user_id, "", "AssumedRole", itself, (*itself, account), service)


def as_service(principal: Principal, service: str) -> Principal:
    """Somebody of a service's own account who asks for a role. The account's root is the service itself, and needs no
    policy of its own. It gets only what names the service."""
    if principal.is_root:
        return replace(principal, type=SERVICE, itself=(service,), chain=(*principal.chain, service))
    return replace(principal, itself=(*principal.itself, service), chain=(*principal.chain, service))


def web_identity(provider_arn: str) -> Principal:
    """Who shows a token of an OIDC provider, `arn:aws:iam::ACCOUNT:oidc-provider/ISSUER`, and asks for a role.

    Only a trust policy that names the provider allows anything: `*` is everybody who has credentials.
    """
    arn = provider_arn
    return Principal("", arn, arn, "", "", "FederatedUser", (arn,), (EVERYBODY, arn))


class NamedIdentity(Struct, frozen=True, gc=False):
    """A user or role that a policy names as a principal: its unique id is stored beside the policy."""

    arn: str
    """As the policy has it. `compile_policy` wants the unique id under this name."""
    account: str
    is_role: bool
    """Else a user."""
    name: str
    path: str | None
    """From `/` to `/`. None where the policy names a role's session, whose ARN has no path."""
    session: str = ""
    """The session's name, where the policy names one."""
