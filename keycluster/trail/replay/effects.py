"""Converts a write's audit record to *steps*: the revocations to repeat if a restore from a backup lost that write."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from keycluster.cluster.schema.declaration import Effect, handler_table
from keycluster.cluster.schema.iam.issuers import discovery_digest
from keycluster.cluster.schema.iam.oidc_providers import provider_url
from keycluster.cluster.schema.iam.services import linked_role, name_in
from keycluster.cluster.schema.operations import AUDITED_WRITES
from keycluster.cluster.schema.replay.revocations import ADMINISTRATOR_STEPS, BY_ID, Revocation
from keycluster.trail.replay.accounts import ACCOUNT_STEPS
from keycluster.trail.replay.certificates import CERTIFICATE_STEPS
from keycluster.trail.replay.operators import OPERATOR_STEPS, removed_bindings
from keycluster.trail.replay.steps import (
    Incomplete,
    Step,
    Steps,
    end_of_window,
    key_in,
    material_step,
    text_in,
    texts_in,
)
from keycluster.trail.replay.thefts import THEFT_STEPS
from keycluster.trail.replay.writes import WriteRecord

AWS_DATE: Final = "%b %d, %Y, %I:%M:%S %p"


def _no_steps(_record: WriteRecord) -> Iterable[Step]:
    return ()


@dataclass(frozen=True, slots=True)
class Rule:
    """Says whether and how to repeat the audited calls of one API operation, if a restore from a backup undid them."""

    effect: Effect
    steps: Steps = _no_steps
    advice: str = ""
    """The manual action that remains after the restore, if any."""


def _account(record: WriteRecord) -> str:
    return record.event.recipient_account_id


def _seconds(time: datetime) -> int:
    return int(time.timestamp())


# Keys.


def _on_key(kind: Revocation, *, is_undo: bool = False) -> Steps:
    return lambda record: [Step(kind, key_in(record), is_undo=is_undo)]


def _schedule_deletion(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SCHEDULE_KEY_DELETION, key_in(record), time=end_of_window(record))]


def _delete_key(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SCHEDULE_KEY_DELETION, key_in(record), time=_seconds(record.event.event_time))]


def _cancel_deletion(record: WriteRecord) -> Iterable[Step]:
    """Returns the actions that repeat an audited CancelKeyDeletion after a restore: cancel, then disable the key.

    The original call left the key disabled, but the backup may have the key enabled.
    """
    return [Step(Revocation.CANCEL_KEY_DELETION, key_in(record)), Step(Revocation.DISABLE_KEY, key_in(record))]


def _material(record: WriteRecord) -> str:
    """Returns the `keyMaterialId` in an audit record, or "" if it has none.

    The field may be absent if the key could have only one version of material when the record was written.
    """
    material_id = record.response.get("keyMaterialId") or record.parameters.get("keyMaterialId")
    return material_id if isinstance(material_id, str) else ""


def _delete_material(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.DELETE_KEY_MATERIAL, key_in(record), _material(record))]


def _import_material(record: WriteRecord) -> Iterable[Step]:
    """Converts an ImportKeyMaterial audit record into the steps to replay after a restore from a backup.

    The import itself can't be replayed, because audit records contain no key material. But the backup may have the same
    material from an earlier import. The steps keep a deletion between the two imports from being replayed. They also
    apply the later import's expiry date, if any, which may be earlier than the date in the backup.
    """
    if record.parameters.get("validTo") is None:
        return [Step(Revocation.DELETE_KEY_MATERIAL, key_in(record), _material(record), is_undo=True)]
    try:
        expiry = datetime.strptime(text_in(record.parameters, "validTo"), AWS_DATE).replace(tzinfo=UTC)
    except ValueError:
        raise Incomplete("validTo") from None
    return [Step(Revocation.EXPIRE_KEY_MATERIAL, key_in(record), _material(record), time=_seconds(expiry))]


def _on_material(*, is_undo: bool) -> Steps:
    return lambda record: [material_step(key_in(record), text_in(record.parameters, "keyMaterialId"), is_undo=is_undo)]


def _put_key_policy(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.NARROW_KEY_POLICY, key_in(record), value=text_in(record.parameters, "policy"))]


def _create_grant(record: WriteRecord) -> Iterable[Step]:
    """Converts a CreateGrant audit record into a step that cancels earlier revocations of the same grant id.

    After a restore, the revocations made since the backup are repeated. If a named grant was revoked and then
    recreated, it has the same id as before. Without this step, the restored region would revoke a grant that should be
    valid.
    """
    grant_id = record.response.get("grantId")
    return [Step(Revocation.REVOKE_GRANT, key_in(record), grant_id, is_undo=True)] if isinstance(grant_id, str) else []


def _revoke_grant(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.REVOKE_GRANT, key_in(record), text_in(record.parameters, "grantId"))]


def _revoke_grants(record: WriteRecord) -> Iterable[Step]:
    revoked = texts_in(record.response, "grantIds")  # Without any, the record may name no key.
    return [Step(Revocation.REVOKE_GRANT, text_in(record.parameters, "keyId"), grant_id) for grant_id in revoked]


def _tag(record: WriteRecord) -> Iterable[Step]:
    tags = record.parameters.get("tags")
    if not isinstance(tags, list) or not tags:
        raise Incomplete("tags")
    return [Step(Revocation.SET_TAG, key_in(record), text_in(tag, "tagKey"), text_in(tag, "tagValue")) for tag in tags]


def _untag(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SET_TAG, key_in(record), name) for name in texts_in(record.parameters, "tagKeys")]


def _set_alias(record: WriteRecord) -> Iterable[Step]:
    alias, key = text_in(record.parameters, "aliasName"), key_in(record, "targetKeyId")
    return [Step(Revocation.SET_ALIAS, alias, value=key, account=_account(record))]


def _delete_alias(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SET_ALIAS, text_in(record.parameters, "aliasName"), account=_account(record))]


# Users, roles and access keys.


def _on_identity(kind: Revocation, owner: str, *, name: str = "", value: str = "") -> Steps:
    """Returns a function that converts an audited write to a user or role into a revocation to repeat after a restore.

    `owner`, `name` and `value` are names of request parameters, such as `userName`. Their values in the audit record
    become `Step.target`, `Step.name` and `Step.value`.
    """

    def steps(record: WriteRecord) -> Iterable[Step]:
        asked = record.parameters
        document = text_in(asked, value) if value else None
        return [Step(kind, text_in(asked, owner), name and text_in(asked, name), document, _account(record))]

    return steps


def _create_identity(kind: Revocation, noun: str) -> Steps:
    """Returns a function that converts an audited CreateUser or CreateRole into a marker with the new unique id.

    Suppose that `alice` was deleted, and a new `alice` was created. After a restore from a backup, the deletion is
    repeated. The marker's id keeps that deletion from hitting the new `alice`. The marker itself creates nothing.
    """

    def steps(record: WriteRecord) -> Iterable[Step]:
        try:
            name, unique_id = text_in(record.parameters, f"{noun}Name"), text_in(record.response.get(noun), f"{noun}Id")
        except Incomplete:
            return []
        return [Step(kind, name, value=unique_id, account=_account(record), is_undo=True)]

    return steps


def _let_service_in(record: WriteRecord) -> Iterable[Step]:
    role = linked_role(name_in(text_in(record.parameters, "awsServiceName")))
    return [Step(Revocation.DELETE_ROLE, role, account=_account(record), is_undo=True)]


def _update_access_key(record: WriteRecord) -> Iterable[Step]:
    access_key_id, status = text_in(record.parameters, "accessKeyId"), text_in(record.parameters, "status")
    return [Step(Revocation.SUSPEND_ACCESS_KEY, access_key_id, is_undo=status == "Active")]


def _named_by(kind: Revocation, parameter: str) -> Steps:
    return lambda record: [Step(kind, text_in(record.parameters, parameter))]


# Managed policies, groups, boundaries and IAM's tags.


def _holder(record: WriteRecord, noun: str) -> str:
    asked = record.parameters
    return text_in(asked, "policyArn") if noun == "policy" else f"{noun}/{text_in(asked, f'{noun}Name')}"


def _on_holder(kind: Revocation, noun: str, name: str = "", *, is_undo: bool = False) -> Steps:
    """Returns a function that converts an IAM write's audit record into a revocation to repeat after a restore.

    `noun` is the type of the write's target: "user", "role", "group" or "policy". `name` is the request parameter that
    identifies a second object, such as `policyArn` in DetachUserPolicy.

    Pass `is_undo` for a write that lifts a restriction, such as DeleteUserPermissionsBoundary. Neither that write nor
    the earlier restriction is then repeated.
    """

    def steps(record: WriteRecord) -> Iterable[Step]:
        named = name and text_in(record.parameters, name)
        return [Step(kind, _holder(record, noun), named, account=_account(record), is_undo=is_undo)]

    return steps


def _new_default(record: WriteRecord, arn: str, fields: dict[str, Any]) -> Iterable[Step]:
    return [Step(Revocation.NARROW_MANAGED_POLICY, arn, value=text_in(fields, _DOCUMENT), account=_account(record))]


def _create_policy(record: WriteRecord) -> Iterable[Step]:
    """Converts a CreatePolicy audit record into a step that restricts a restored policy with the same ARN.

    If a policy was deleted and recreated after a backup, restoring the backup brings back the old policy. The step
    removes any of the old policy's permissions that the new one doesn't allow.
    """
    return _new_default(record, text_in(record.response.get("policy"), "arn"), record.parameters)


def _create_policy_version(record: WriteRecord) -> Iterable[Step]:
    is_default = record.parameters.get("setAsDefault")
    return _new_default(record, _holder(record, "policy"), record.parameters) if is_default else []


def _set_default_policy_version(record: WriteRecord) -> Iterable[Step]:
    return _new_default(record, _holder(record, "policy"), record.response)


def _tag_iam(noun: str) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        step, tags = (
            Step(Revocation.SET_IAM_TAG, _holder(record, noun), account=_account(record)),
            record.parameters.get("tags") or [],
        )
        if not isinstance(tags, list):
            raise Incomplete("tags")
        return [step._replace(name=text_in(tag, "key"), value=text_in(tag, "value")) for tag in tags]

    return steps


def _untag_iam(noun: str) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        step = Step(Revocation.SET_IAM_TAG, _holder(record, noun), account=_account(record))
        return [step._replace(name=key) for key in texts_in(record.parameters, "tagKeys")]

    return steps


def _update_user(record: WriteRecord) -> Iterable[Step]:
    """Returns the steps that repeat an audited UpdateUser after a restore: one for a new name, and one for a new path.

    The steps are separate because a later write may change just the name, or just the path.
    """
    asked, target = record.parameters, f"user/{BY_ID}{text_in(record.response, 'userId')}"
    step = Step(Revocation.RENAME_USER, target, account=_account(record))
    renamed = [step._replace(name=text_in(asked, "newUserName"))] if "newUserName" in asked else []
    return renamed + ([step._replace(value=text_in(asked, "newPath"))] if "newPath" in asked else [])


def _update_role(record: WriteRecord) -> Iterable[Step]:
    seconds = record.parameters.get("maxSessionDuration")
    if not isinstance(seconds, int):
        return []
    return [Step(Revocation.LIMIT_SESSIONS, _holder(record, "role"), account=_account(record), time=seconds)]


def _holder_steps(noun: str) -> dict[str, Steps]:
    title = noun.title()
    attachments = {
        f"iam:Attach{title}Policy": _on_holder(Revocation.COPY_POLICY_DENIALS, noun, "policyArn"),
        f"iam:Detach{title}Policy": _on_holder(Revocation.DETACH_POLICY, noun, "policyArn"),
    }
    if noun == "group":
        return attachments
    put = _on_holder(Revocation.SET_BOUNDARY, noun, "permissionsBoundary")
    return attachments | {
        f"iam:Put{title}PermissionsBoundary": put,
        f"iam:Delete{title}PermissionsBoundary": _on_holder(Revocation.SET_BOUNDARY, noun, is_undo=True),
        f"iam:Tag{title}": _tag_iam(noun),
        f"iam:Untag{title}": _untag_iam(noun),
    }


# The region.


def _register_issuer(record: WriteRecord) -> Iterable[Step]:
    shown, discovery = record.response, record.response.get("discovery")
    if isinstance(discovery, dict):
        hosts, cas = texts_in(discovery, "allowedHosts"), texts_in(discovery, "caFingerprints")
        trusted = discovery_digest(text_in(discovery, "documentUrl"), hosts, cas)
    else:
        trusted = "\n".join(texts_in(shown, "keySha256"))
    audiences = texts_in(record.parameters if "audiences" in record.parameters else shown, "audiences")
    return [Step(Revocation.NARROW_ISSUER, text_in(record.parameters, "url"), trusted, "\n".join(audiences))]


def _deregister_issuer(record: WriteRecord) -> Iterable[Step]:
    """Registering it again supersedes the first step, but brings no binding back."""
    return [Step(Revocation.DEREGISTER_ISSUER, text_in(record.parameters, "url")), *removed_bindings(record)]


def _create_provider(record: WriteRecord) -> Iterable[Step]:
    """Returns the revocations to repeat after a restore for the audited creation of an IAM OIDC provider.

    That write can revoke access, because the provider's client ids replace the audiences that the account accepted
    before.
    """
    url, account = text_in(record.parameters, "url"), _account(record)
    client_ids = texts_in(record.parameters, "clientIdList") if "clientIdList" in record.parameters else []
    added = [Step(Revocation.REMOVE_CLIENT_ID, url, one, account=account, is_undo=True) for one in client_ids]
    return [Step(Revocation.NARROW_PROVIDER, url, value="\n".join(client_ids), account=account), *added]


def _on_provider(kind: Revocation, name: str = "", *, is_undo: bool = False) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        named = name and text_in(record.parameters, name)
        return [Step(kind, _provider(record), named, account=_account(record), is_undo=is_undo)]

    return steps


def _tag_provider(record: WriteRecord) -> Iterable[Step]:
    tags, step = record.parameters.get("tags") or [], Step(Revocation.SET_PROVIDER_TAG, _provider(record))
    return [
        step._replace(name=text_in(tag, "key"), value=text_in(tag, "value"), account=_account(record)) for tag in tags
    ]


def _untag_provider(record: WriteRecord) -> Iterable[Step]:
    keys = texts_in(record.parameters, "tagKeys")
    return [Step(Revocation.SET_PROVIDER_TAG, _provider(record), key, account=_account(record)) for key in keys]


def _provider(record: WriteRecord) -> str:
    return provider_url(text_in(record.parameters, "openIdConnectProviderArn"))


def _add_to_organisation(record: WriteRecord) -> Iterable[Step]:
    asked = record.parameters
    path = text_in(asked, "path") if asked.get("path") else ""
    return [Step(Revocation.SET_ORGANISATION, text_in(asked, "account"), path, text_in(asked, "organisationId"))]


def _renew_authorities(record: WriteRecord) -> Iterable[Step]:
    step = Step(Revocation.REPLACE_AUTHORITIES, time=_seconds(record.event.event_time))
    return [step] if record.parameters.get("newKeys") else []


def _recover_access_key(record: WriteRecord) -> Iterable[Step]:
    steps = removed_bindings(record)
    if not (count := record.response.get("deactivatedCount")):
        return steps
    named = texts_in(record.response, "deactivatedAccessKeyIds")
    steps += [Step(Revocation.DEACTIVATE_ACCESS_KEY, access_key_id) for access_key_id in named]
    if len(named) != count:  # The thief has created many keys. The stolen one is older, and so is among the named.
        raise Incomplete("ids for the newest of the access keys that it deactivated", steps)
    return steps


def _update_link(record: WriteRecord) -> Iterable[Step]:
    asked = record.parameters
    return [
        Step(Revocation.REMOVE_LINK_ACCOUNT, text_in(asked, "peerRegion"), account, is_undo=field == "addAccounts")
        for field in ("removeAccounts", "addAccounts")
        if field in asked
        for account in texts_in(asked, field)
    ]


def _drop_replica(record: WriteRecord) -> Iterable[Step]:
    """Returns the removals of regions from a multi-Region key in an audit record, to be repeated after a restore.

    One record can hold several removals, if they came in a replication message from another region.
    """
    regions = text_in(record.parameters, "replicaRegion").split(",")
    drop_ids = dict(zip(regions, str(record.response.get("dropId", "")).split(","), strict=False))
    return [Step(Revocation.DROP_REPLICA, key_in(record), region, drop_ids.get(region) or None) for region in regions]


def _admit_replica(record: WriteRecord) -> Iterable[Step]:
    """Returns a marker for an audited write that added a region to a multi-Region key.

    Suppose that a region was removed from the key after a backup, and then added again. Restoring that backup would
    normally repeat the removal. The marker prevents that.
    """
    try:
        return [step._replace(is_undo=True) for step in _drop_replica(record)]
    except Incomplete:
        return []


def _replayed(record: WriteRecord) -> Iterable[Step]:
    """Returns the revocation described by the audit record of a ReplayRevocation request.

    That request repeated a revocation that an earlier restore from a backup had undone. The current restore must take
    it into account too, because the audit trail may have lost the record of the original revocation.
    """
    asked = record.parameters
    try:
        kind = Revocation(text_in(asked, "kind"))
    except ValueError:
        raise Incomplete("kind") from None
    target, name, account = (text_in(asked, field) if field in asked else "" for field in ("target", "name", "account"))
    if kind is Revocation.NARROW_KEY_POLICY and name in ADMINISTRATOR_STEPS:  # These revoked nothing.
        return []
    value, time = text_in(asked, "value") if "value" in asked else None, asked.get("time")
    return [Step(kind, target, name, value, account, time if isinstance(time, int) else None)]


_DOCUMENT: Final = "policyDocument"

_STEPS: Final[dict[str, Steps]] = {
    "EnableKey": _on_key(Revocation.DISABLE_KEY, is_undo=True),
    "DisableKey": _on_key(Revocation.DISABLE_KEY),
    "EnableKeyMaterial": _on_material(is_undo=True),
    "DisableKeyMaterial": _on_material(is_undo=False),
    "ScheduleKeyDeletion": _schedule_deletion,
    "CancelKeyDeletion": _cancel_deletion,
    "DeleteKey": _delete_key,
    "PutKeyPolicy": _put_key_policy,
    "TagResource": _tag,
    "UntagResource": _untag,
    "CreateAlias": _set_alias,
    "UpdateAlias": _set_alias,
    "DeleteAlias": _delete_alias,
    "ImportKeyMaterial": _import_material,
    "DeleteImportedKeyMaterial": _delete_material,
    "DeleteExpiredKeyMaterial": _delete_material,
    "CreateGrant": _create_grant,
    "RetireGrant": _revoke_grant,
    "RevokeGrant": _revoke_grant,
    "RevokeGrantsMadeBy": _revoke_grants,
    "iam:CreateUser": _create_identity(Revocation.DELETE_USER, "user"),
    "iam:DeleteUser": _on_identity(Revocation.DELETE_USER, "userName"),
    "iam:CreateRole": _create_identity(Revocation.DELETE_ROLE, "role"),
    "iam:DeleteRole": _on_identity(Revocation.DELETE_ROLE, "roleName"),
    "iam:CreateServiceLinkedRole": _let_service_in,
    "iam:DeleteServiceLinkedRole": _on_identity(Revocation.DELETE_ROLE, "roleName"),
    "iam:UpdateAssumeRolePolicy": _on_identity(Revocation.NARROW_TRUST_POLICY, "roleName", value=_DOCUMENT),
    "iam:PutUserPolicy": _on_identity(Revocation.NARROW_USER_POLICY, "userName", name="policyName", value=_DOCUMENT),
    "iam:DeleteUserPolicy": _on_identity(Revocation.NARROW_USER_POLICY, "userName", name="policyName"),
    "iam:PutRolePolicy": _on_identity(Revocation.NARROW_ROLE_POLICY, "roleName", name="policyName", value=_DOCUMENT),
    "iam:DeleteRolePolicy": _on_identity(Revocation.NARROW_ROLE_POLICY, "roleName", name="policyName"),
    "iam:UpdateAccessKey": _update_access_key,
    "iam:DeleteAccessKey": _named_by(Revocation.DEACTIVATE_ACCESS_KEY, "accessKeyId"),
    "iam:UpdateUser": _update_user,
    "iam:UpdateRole": _update_role,
    **_holder_steps("user"),
    **_holder_steps("role"),
    **_holder_steps("group"),
    "iam:CreatePolicy": _create_policy,
    "iam:CreatePolicyVersion": _create_policy_version,
    "iam:SetDefaultPolicyVersion": _set_default_policy_version,
    "iam:DeletePolicyVersion": _on_holder(Revocation.DELETE_POLICY_VERSION, "policy", "versionId"),
    "iam:DeletePolicy": _on_holder(Revocation.DELETE_POLICY, "policy"),
    "iam:TagPolicy": _tag_iam("policy"),
    "iam:UntagPolicy": _untag_iam("policy"),
    "iam:AddUserToGroup": _on_holder(Revocation.COPY_GROUP_DENIALS, "user", "groupName"),
    "iam:RemoveUserFromGroup": _on_holder(Revocation.LEAVE_GROUP, "user", "groupName"),
    "iam:PutGroupPolicy": _on_identity(Revocation.NARROW_GROUP_POLICY, "groupName", name="policyName", value=_DOCUMENT),
    "iam:DeleteGroupPolicy": _on_identity(Revocation.NARROW_GROUP_POLICY, "groupName", name="policyName"),
    "iam:CreateOpenIDConnectProvider": _create_provider,
    "iam:DeleteOpenIDConnectProvider": _on_provider(Revocation.NARROW_PROVIDER),
    "iam:AddClientIDToOpenIDConnectProvider": _on_provider(Revocation.REMOVE_CLIENT_ID, "clientId", is_undo=True),
    "iam:RemoveClientIDFromOpenIDConnectProvider": _on_provider(Revocation.REMOVE_CLIENT_ID, "clientId"),
    "iam:TagOpenIDConnectProvider": _tag_provider,
    "iam:UntagOpenIDConnectProvider": _untag_provider,
    "DeactivateAccessKey": _named_by(Revocation.DEACTIVATE_ACCESS_KEY, "accessKeyId"),
    "RecoverAccessKey": _recover_access_key,
    "RegisterIssuer": _register_issuer,
    "DeregisterIssuer": _deregister_issuer,
    "AddAccountToOrganisation": _add_to_organisation,
    "RemoveAccountFromOrganisation": _named_by(Revocation.SET_ORGANISATION, "account"),
    "UpdateRegionLink": _update_link,
    "RemoveRegionLink": _named_by(Revocation.REMOVE_LINK, "peerRegion"),
    "DropReplica": _drop_replica,
    "ReplicateKey": _admit_replica,
    "ReadmitReplica": _admit_replica,
    "RenewAuthorities": _renew_authorities,
    **ACCOUNT_STEPS,
    **OPERATOR_STEPS,
    **CERTIFICATE_STEPS,
    **THEFT_STEPS,
    "ReplayRevocation": _replayed,
}
handler_table([name for name, declared in AUDITED_WRITES.items() if declared.has_steps], _STEPS)

RULES: Final = {name: Rule(one.effect, _STEPS.get(name, _no_steps), one.advice) for name, one in AUDITED_WRITES.items()}
