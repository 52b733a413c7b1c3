"""The commands on users, roles, sessions and issuers of identity tokens (`identities.py`), with tags from 110 on.

`operation` is the command's name in the native API and in policies. It includes the service, because names collide:
IAM's CreateAccessKey is not the operators' CreateAccessKey.
"""

from typing import Annotated, ClassVar

from keycluster.cluster.schema import sessions
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.identities import SINCE, IssuerKey, Tags
from keycluster.cluster.schema.issuers import DiscoveryRecord
from keycluster.cluster.schema.records import WebIdentity
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.versions import Since


class CreateUser(Body, frozen=True, tag=110):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreateUser"

    user: str
    path: str
    unique_id: str
    permissions_boundary: Annotated[str | None, Since(3)] = None
    tags: Annotated[Tags, Since(3)] = ()


class DeleteUser(Body, frozen=True, tag=111):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteUser"

    user: str


class PutUserPolicy(Body, frozen=True, tag=112):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:PutUserPolicy"

    user: str
    policy_name: str
    document: str


class DeleteUserPolicy(Body, frozen=True, tag=113):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteUserPolicy"

    user: str
    policy_name: str


class NewCredential(Part, frozen=True):
    """The id and sealed secret of an access key that the proposer generated."""

    access_key_id: str
    secret_sealed: bytes  # Sealed like `AccessKeyRecord.secret_sealed`.

    def __repr__(self) -> str:
        return f"NewCredential({self.access_key_id})"


class CreateUserAccessKey(Body, frozen=True, tag=114):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreateAccessKey"

    user: str
    credential: NewCredential


class UpdateUserAccessKey(Body, frozen=True, tag=115):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:UpdateAccessKey"

    user: str
    access_key_id: str
    active: bool


class DeleteUserAccessKey(Body, frozen=True, tag=116):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteAccessKey"

    user: str
    access_key_id: str


class CreateRole(Body, frozen=True, tag=117):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreateRole"

    role: str
    path: str
    unique_id: str
    trust_policy: str
    session_seconds_max: int
    description: str
    permissions_boundary: Annotated[str | None, Since(3)] = None
    tags: Annotated[Tags, Since(3)] = ()


class DeleteRole(Body, frozen=True, tag=118):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteRole"

    role: str


class UpdateAssumeRolePolicy(Body, frozen=True, tag=119):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:UpdateAssumeRolePolicy"

    role: str
    document: str


class PutRolePolicy(Body, frozen=True, tag=120):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:PutRolePolicy"

    role: str
    policy_name: str
    document: str


class DeleteRolePolicy(Body, frozen=True, tag=121):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteRolePolicy"

    role: str
    policy_name: str


class AssumeRole(Body, frozen=True, tag=122):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "sts:AssumeRole"

    role_arn: str
    session: str
    seconds: int
    external_id: str
    credential: NewCredential
    policy: Annotated[str, Since(3)] = ""
    policy_arns: Annotated[tuple[str, ...], Since(3)] = ()
    tags: Annotated[tuple[tuple[str, str], ...], Since(3)] = ()
    transitive_tag_keys: Annotated[tuple[str, ...], Since(3)] = ()
    inherited_tags: Annotated[tuple[tuple[str, str], ...], Since(4)] = ()
    """The calling session's transitive tags, for the audit record. `apply` reads them from that session's row."""


class AssumeRoleWithWebIdentity(Body, frozen=True, tag=123):
    """Starts a session for a token that the proposer has verified. The caller has no access key."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "sts:AssumeRoleWithWebIdentity"

    role_arn: str
    session: str
    seconds: int
    credential: NewCredential
    web_identity: WebIdentity
    token_expires: ClusterTime
    policy: Annotated[str, Since(3)] = ""
    policy_arns: Annotated[tuple[str, ...], Since(3)] = ()
    tags: Annotated[tuple[tuple[str, str], ...], Since(3)] = ()
    transitive_tag_keys: Annotated[tuple[str, ...], Since(3)] = ()


class RegisterIssuer(Body, frozen=True, tag=124):
    """An operator registers an issuer, or replaces the keys and audiences of a registered one."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    url: str
    audiences: tuple[str, ...]
    keys: tuple[IssuerKey, ...]
    must_keep_a_key: Annotated[bool, Since(3)] = False  # Reject the command if it replaces all registered keys.
    discovery: Annotated[DiscoveryRecord | None, Since(3)] = None


class DeregisterIssuer(Body, frozen=True, tag=125):
    """An operator removes an issuer. From version 3 on, this revokes the sessions that its tokens started."""

    since: ClassVar[int] = SINCE

    url: str


class RevokeRoleSessions(Body, frozen=True, tag=126):
    """Revokes one session, or all current sessions of a role. Exactly one of the fields is set."""

    since: ClassVar[int] = sessions.SINCE

    role: str
    access_key_id: str


class GetSessionToken(Body, frozen=True, tag=127):
    since: ClassVar[int] = sessions.SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "sts:GetSessionToken"

    seconds: int
    credential: NewCredential
