"""Builds the descriptions of users, roles, groups, policies and access keys in AWS's responses from their records."""

from base64 import b64encode

from msgspec.structs import replace

from keycluster.cluster.authorisation.principal_names import shown_policy, shown_principal
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, WebIdentity
from keycluster.cluster.schema.iam.groups import GroupRecord, group_arn
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord, role_arn, user_arn
from keycluster.cluster.schema.iam.instance_profiles import InstanceProfileRecord, profile_arn
from keycluster.cluster.schema.iam.issuers import issuer_arn
from keycluster.cluster.schema.iam.managed_policies import (
    AttachmentCountsRecord,
    ManagedPolicyRecord,
    VersionRecord,
    policy_arn,
)
from keycluster.cluster.schema.iam.sessions import is_role_session
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.state_machine.iam.tag_rules import wire_tags
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.wire import access, iam, sts


def user_description(partition: str, user: UserRecord) -> iam.User:
    return iam.User(
        path=user.path,
        user_name=user.name,
        user_id=user.unique_id,
        arn=user_arn(partition, user),
        create_date=unix_seconds(user.created),
        permissions_boundary=_boundary(user.boundary),
        tags=wire_tags(user.tags) or None,
    )


def role_description(state: StateReader, partition: str, role: RoleRecord) -> iam.Role:
    return iam.Role(
        path=role.path,
        role_name=role.name,
        role_id=role.unique_id,
        arn=role_arn(partition, role),
        create_date=unix_seconds(role.created),
        assume_role_policy_document=shown_policy(state, role.trust_policy, role.trusted),
        description=role.description or None,
        max_session_duration=role.session_seconds_max,
        permissions_boundary=_boundary(role.boundary),
        tags=wire_tags(role.tags) or None,
    )


def profile_description(
    state: StateReader, partition: str, profile: InstanceProfileRecord, role: RoleRecord | None
) -> iam.InstanceProfile:
    brief = () if role is None else (replace(role, description="", boundary="", tags=()),)
    return iam.InstanceProfile(
        path=profile.path,
        instance_profile_name=profile.name,
        instance_profile_id=profile.unique_id,
        arn=profile_arn(partition, profile),
        create_date=unix_seconds(profile.created),
        roles=tuple(role_description(state, partition, one) for one in brief),
        tags=wire_tags(profile.tags) or None,
    )


def _boundary(arn: str) -> iam.AttachedPermissionsBoundary | None:
    # AWS's model says PermissionsBoundaryPolicy, but its service returns Policy.
    boundary = iam.AttachedPermissionsBoundary(permissions_boundary_type="Policy", permissions_boundary_arn=arn)
    return boundary if arn else None


def group_description(partition: str, group: GroupRecord) -> iam.Group:
    return iam.Group(
        path=group.path,
        group_name=group.name,
        group_id=group.unique_id,
        arn=group_arn(partition, group),
        create_date=unix_seconds(group.created),
    )


def policy_description(partition: str, policy: ManagedPolicyRecord, counts: AttachmentCountsRecord) -> iam.Policy:
    return iam.Policy(
        policy_name=policy.name,
        policy_id=policy.unique_id,
        arn=policy_arn(partition, policy),
        path=policy.path,
        default_version_id=f"v{policy.default_version}",
        attachment_count=counts.attachments,
        permissions_boundary_usage_count=counts.boundaries,
        is_attachable=True,
        description=policy.description or None,
        create_date=unix_seconds(policy.created),
        update_date=unix_seconds(policy.versions[-1].created),
        tags=wire_tags(policy.tags) or None,
    )


def version_description(
    policy: ManagedPolicyRecord, version: VersionRecord, document: str | None = None
) -> iam.PolicyVersion:
    return iam.PolicyVersion(
        document=document,
        version_id=version.version_id,
        is_default_version=version.number == policy.default_version,
        create_date=unix_seconds(version.created),
    )


def access_key_description(user: UserRecord, access_key: AccessKeyRecord) -> iam.AccessKeyMetadata:
    return iam.AccessKeyMetadata(
        user_name=user.name,
        access_key_id=access_key.access_key_id,
        status="Active" if access_key.active else "Inactive",
        create_date=unix_seconds(access_key.created),
    )


def session_description(state: StateReader, session: AccessKeyRecord) -> access.RoleSession:
    role_name, session_name = session.principal.split("/")[1:] if is_role_session(session) else ("", "")
    origin = session.origin
    return access.RoleSession(
        access_key_id=session.access_key_id,
        role_name=role_name,
        session_name=session_name,
        created=unix_seconds(session.created),
        expires=unix_seconds(session.expires),
        started_by=None if origin is None else shown_principal(state, origin.started_by, origin.holder) or None,
        source_access_key_id=None if origin is None else origin.access_key_id or None,
    )


# The responses below contain a secret. Here it is sealed and Base64-encoded; the node that received the request unseals
# it (`node/kms/serving/handlers/iam/credentials.py`).


def new_access_key(user: UserRecord, access_key: AccessKeyRecord) -> iam.CreateAccessKeyResponse:
    known = access_key_description(user, access_key)
    described = iam.AccessKey(
        user_name=known.user_name,
        access_key_id=known.access_key_id,
        status=known.status,
        secret_access_key=_sealed(access_key),
        create_date=known.create_date,
    )
    return iam.CreateAccessKeyResponse(access_key=described)


def new_session(session: AccessKeyRecord) -> sts.AssumeRoleResponse:
    return sts.AssumeRoleResponse(
        credentials=session_credentials(session), assumed_role_user=_assumed_role_user(session)
    )


def new_web_session(
    partition: str, session: AccessKeyRecord, shown: WebIdentity
) -> sts.AssumeRoleWithWebIdentityResponse:
    [subject], [audience] = shown.values("sub"), shown.values("aud")
    return sts.AssumeRoleWithWebIdentityResponse(
        credentials=session_credentials(session),
        subject_from_web_identity_token=subject,
        assumed_role_user=_assumed_role_user(session),
        provider=issuer_arn(partition, session.account, shown.issuer),
        audience=audience,
    )


def _sealed(access_key: AccessKeyRecord) -> str:
    return b64encode(access_key.secret_sealed).decode()


def session_credentials(session: AccessKeyRecord) -> sts.Credentials:
    return sts.Credentials(
        access_key_id=session.access_key_id,
        secret_access_key=_sealed(session),
        session_token="",
        expiration=unix_seconds(session.expires),
    )


def _assumed_role_user(session: AccessKeyRecord) -> sts.AssumedRoleUser:
    name = session.principal.rpartition("/")[2]
    return sts.AssumedRoleUser(assumed_role_id=f"{session.identity}:{name}", arn=session.principal)
