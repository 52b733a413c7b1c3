"""Converts a write's audit record to *steps*: the revocations to repeat if a restore from a backup lost that write."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from keycluster.cluster.schema.declaration import Effect, handler_table
from keycluster.cluster.schema.iam.issuers import discovery_digest
from keycluster.cluster.schema.iam.oidc_providers import provider_url
from keycluster.cluster.schema.iam.services import linked_role, name_in
from keycluster.cluster.schema.operations import AUDITED_WRITES
from keycluster.cluster.schema.replay.revocations import ADMINISTRATOR_STEPS, BY_ID, NOUNS, Revocation
from keycluster.node.audit_tools.replay.writes import WriteRecord

DELETION_DAYS_DEFAULT: Final = 30
AWS_DATE: Final = "%b %d, %Y, %I:%M:%S %p"


class Incomplete(Exception):
    """An audit record lacks a field that is needed to repeat its write after a restore."""

    def __init__(self, missing: str, steps: "Iterable[Step]" = ()) -> None:
        """`steps` are those that can be repeated nevertheless."""
        super().__init__(missing)
        self.steps = tuple(steps)


class Step(NamedTuple):
    """One revocation to repeat after a restore, such as disabling a key.

    It has the fields of a ReplayRevocation request.
    """

    kind: Revocation
    target: str = ""
    name: str = ""
    value: str | None = None
    account: str = ""
    time: int | None = None
    is_undo: bool = False
    """Whether the write re-grants the access that this revocation removes. Such a step is never replayed."""

    @property
    def slot(self) -> tuple[str, ...]:
        """Identifies the setting that this revocation changes, such as one key's policy or one alias.

        If several revocations change the same setting, the latest one supersedes the others.
        """
        name = "" if self.kind in (Revocation.NARROW_ISSUER, Revocation.SET_ORGANISATION) else self.name
        target = self.target
        if self.kind in NOUNS or target.startswith(("user/", "role/", "group/")):  # Their names ignore case.
            target, name = target.lower(), name.lower() if self.kind in _CASELESS_NAMES else name
        if self.kind is Revocation.SET_BOUNDARY:
            name = ""
        if self.kind is Revocation.RENAME_USER:
            name = "name" if name else "path"
        return _SLOTS.get(self.kind, self.kind), self.account, target, name


_SLOTS: Final = {
    Revocation.CANCEL_KEY_DELETION: Revocation.SCHEDULE_KEY_DELETION,
    Revocation.EXPIRE_KEY_MATERIAL: Revocation.DELETE_KEY_MATERIAL,
    Revocation.NARROW_ISSUER: Revocation.DEREGISTER_ISSUER,
    Revocation.DELETE_POLICY: Revocation.NARROW_MANAGED_POLICY,
    Revocation.COPY_POLICY_DENIALS: Revocation.DETACH_POLICY,
    Revocation.COPY_GROUP_DENIALS: Revocation.LEAVE_GROUP,
}
_CASELESS_NAMES: Final = (Revocation.LEAVE_GROUP, Revocation.COPY_GROUP_DENIALS, Revocation.SET_IAM_TAG)

Steps = Callable[[WriteRecord], Iterable[Step]]
"""A function that turns a record into steps. It may raise `Incomplete`."""


def _no_steps(_record: WriteRecord) -> Iterable[Step]:
    return ()


@dataclass(frozen=True, slots=True)
class Rule:
    """Says whether and how to repeat the audited calls of one API operation, if a restore from a backup undid them."""

    effect: Effect
    steps: Steps = _no_steps
    advice: str = ""
    """The manual action that remains after the restore, if any."""


# Fields of records.


def _text(fields: Any, name: str) -> str:
    value = fields.get(name) if isinstance(fields, dict) else None
    if not isinstance(value, str):
        raise Incomplete(name)
    return value


def _texts(fields: dict[str, Any], name: str) -> list[str]:
    values = fields.get(name)
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise Incomplete(name)
    return values


def _key(record: WriteRecord, name: str = "keyId") -> str:
    """Returns the id of the KMS key that a write's audit record names.

    No alias has to be resolved, because the API operations handled here don't accept aliases.
    """
    named = record.parameters.get(name) or record.event.key
    if not isinstance(named, str) or not named:
        raise Incomplete(name)
    return named.rpartition("/")[2]


def _account(record: WriteRecord) -> str:
    return record.event.recipient_account_id


def _seconds(time: datetime) -> int:
    return int(time.timestamp())


# Keys.


def _on_key(kind: Revocation, *, is_undo: bool = False) -> Steps:
    return lambda record: [Step(kind, _key(record), is_undo=is_undo)]


def _schedule_deletion(record: WriteRecord) -> Iterable[Step]:
    days = record.parameters.get("pendingWindowInDays") or DELETION_DAYS_DEFAULT
    if not isinstance(days, int) or not 0 < days <= DELETION_DAYS_DEFAULT:
        raise Incomplete("pendingWindowInDays")
    date = _seconds(record.event.event_time) + timedelta(days=days) // timedelta(seconds=1)
    return [Step(Revocation.SCHEDULE_KEY_DELETION, _key(record), time=date)]


def _delete_key(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SCHEDULE_KEY_DELETION, _key(record), time=_seconds(record.event.event_time))]


def _cancel_deletion(record: WriteRecord) -> Iterable[Step]:
    """Returns the actions that repeat an audited CancelKeyDeletion after a restore: cancel, then disable the key.

    The original call left the key disabled, but the backup may have the key enabled.
    """
    return [Step(Revocation.CANCEL_KEY_DELETION, _key(record)), Step(Revocation.DISABLE_KEY, _key(record))]


def _material(record: WriteRecord) -> str:
    """Returns the `keyMaterialId` in an audit record, or "" if it has none.

    The field may be absent if the key could have only one version of material when the record was written.
    """
    material_id = record.response.get("keyMaterialId") or record.parameters.get("keyMaterialId")
    return material_id if isinstance(material_id, str) else ""


def _delete_material(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.DELETE_KEY_MATERIAL, _key(record), _material(record))]


def _import_material(record: WriteRecord) -> Iterable[Step]:
    """Converts an ImportKeyMaterial audit record into the steps to replay after a restore from a backup.

    The import itself can't be replayed, because audit records contain no key material. But the backup may have the same
    material from an earlier import. The steps keep a deletion between the two imports from being replayed. They also
    apply the later import's expiry date, if any, which may be earlier than the date in the backup.
    """
    if record.parameters.get("validTo") is None:
        return [Step(Revocation.DELETE_KEY_MATERIAL, _key(record), _material(record), is_undo=True)]
    try:
        expiry = datetime.strptime(_text(record.parameters, "validTo"), AWS_DATE).replace(tzinfo=UTC)
    except ValueError:
        raise Incomplete("validTo") from None
    return [Step(Revocation.EXPIRE_KEY_MATERIAL, _key(record), _material(record), time=_seconds(expiry))]


def _put_key_policy(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.NARROW_KEY_POLICY, _key(record), value=_text(record.parameters, "policy"))]


def _create_grant(record: WriteRecord) -> Iterable[Step]:
    """Converts a CreateGrant audit record into a step that cancels earlier revocations of the same grant id.

    After a restore, the revocations made since the backup are repeated. If a named grant was revoked and then
    recreated, it has the same id as before. Without this step, the restored region would revoke a grant that should be
    valid.
    """
    grant_id = record.response.get("grantId")
    return [Step(Revocation.REVOKE_GRANT, _key(record), grant_id, is_undo=True)] if isinstance(grant_id, str) else []


def _revoke_grant(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.REVOKE_GRANT, _key(record), _text(record.parameters, "grantId"))]


def _tag(record: WriteRecord) -> Iterable[Step]:
    tags = record.parameters.get("tags")
    if not isinstance(tags, list) or not tags:
        raise Incomplete("tags")
    return [Step(Revocation.SET_TAG, _key(record), _text(tag, "tagKey"), _text(tag, "tagValue")) for tag in tags]


def _untag(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SET_TAG, _key(record), name) for name in _texts(record.parameters, "tagKeys")]


def _set_alias(record: WriteRecord) -> Iterable[Step]:
    alias, key = _text(record.parameters, "aliasName"), _key(record, "targetKeyId")
    return [Step(Revocation.SET_ALIAS, alias, value=key, account=_account(record))]


def _delete_alias(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SET_ALIAS, _text(record.parameters, "aliasName"), account=_account(record))]


# Users, roles and access keys.


def _on_identity(kind: Revocation, owner: str, *, name: str = "", value: str = "") -> Steps:
    """Returns a function that converts an audited write to a user or role into a revocation to repeat after a restore.

    `owner`, `name` and `value` are names of request parameters, such as `userName`. Their values in the audit record
    become `Step.target`, `Step.name` and `Step.value`.
    """

    def steps(record: WriteRecord) -> Iterable[Step]:
        asked = record.parameters
        document = _text(asked, value) if value else None
        return [Step(kind, _text(asked, owner), name and _text(asked, name), document, _account(record))]

    return steps


def _create_identity(kind: Revocation, noun: str) -> Steps:
    """Returns a function that converts an audited CreateUser or CreateRole into a marker with the new unique id.

    Suppose that `alice` was deleted, and a new `alice` was created. After a restore from a backup, the deletion is
    repeated. The marker's id keeps that deletion from hitting the new `alice`. The marker itself creates nothing.
    """

    def steps(record: WriteRecord) -> Iterable[Step]:
        try:
            name, unique_id = _text(record.parameters, f"{noun}Name"), _text(record.response.get(noun), f"{noun}Id")
        except Incomplete:
            return []
        return [Step(kind, name, value=unique_id, account=_account(record), is_undo=True)]

    return steps


def _let_service_in(record: WriteRecord) -> Iterable[Step]:
    role = linked_role(name_in(_text(record.parameters, "awsServiceName")))
    return [Step(Revocation.DELETE_ROLE, role, account=_account(record), is_undo=True)]


def _update_access_key(record: WriteRecord) -> Iterable[Step]:
    access_key_id, status = _text(record.parameters, "accessKeyId"), _text(record.parameters, "status")
    return [Step(Revocation.SUSPEND_ACCESS_KEY, access_key_id, is_undo=status == "Active")]


def _named_by(kind: Revocation, parameter: str) -> Steps:
    return lambda record: [Step(kind, _text(record.parameters, parameter))]


# Managed policies, groups, boundaries and IAM's tags.


def _holder(record: WriteRecord, noun: str) -> str:
    asked = record.parameters
    return _text(asked, "policyArn") if noun == "policy" else f"{noun}/{_text(asked, f'{noun}Name')}"


def _on_holder(kind: Revocation, noun: str, name: str = "", *, is_undo: bool = False) -> Steps:
    """Returns a function that converts an IAM write's audit record into a revocation to repeat after a restore.

    `noun` is the type of the write's target: "user", "role", "group" or "policy". `name` is the request parameter that
    identifies a second object, such as `policyArn` in DetachUserPolicy.

    Pass `is_undo` for a write that lifts a restriction, such as DeleteUserPermissionsBoundary. Neither that write nor
    the earlier restriction is then repeated.
    """

    def steps(record: WriteRecord) -> Iterable[Step]:
        named = name and _text(record.parameters, name)
        return [Step(kind, _holder(record, noun), named, account=_account(record), is_undo=is_undo)]

    return steps


def _new_default(record: WriteRecord, arn: str, fields: dict[str, Any]) -> Iterable[Step]:
    return [Step(Revocation.NARROW_MANAGED_POLICY, arn, value=_text(fields, _DOCUMENT), account=_account(record))]


def _create_policy(record: WriteRecord) -> Iterable[Step]:
    """Converts a CreatePolicy audit record into a step that restricts a restored policy with the same ARN.

    If a policy was deleted and recreated after a backup, restoring the backup brings back the old policy. The step
    removes any of the old policy's permissions that the new one doesn't allow.
    """
    return _new_default(record, _text(record.response.get("policy"), "arn"), record.parameters)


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
        return [step._replace(name=_text(tag, "key"), value=_text(tag, "value")) for tag in tags]

    return steps


def _untag_iam(noun: str) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        step = Step(Revocation.SET_IAM_TAG, _holder(record, noun), account=_account(record))
        return [step._replace(name=key) for key in _texts(record.parameters, "tagKeys")]

    return steps


def _update_user(record: WriteRecord) -> Iterable[Step]:
    """Returns the steps that repeat an audited UpdateUser after a restore: one for a new name, and one for a new path.

    The steps are separate because a later write may change just the name, or just the path.
    """
    asked, target = record.parameters, f"user/{BY_ID}{_text(record.response, 'userId')}"
    step = Step(Revocation.RENAME_USER, target, account=_account(record))
    renamed = [step._replace(name=_text(asked, "newUserName"))] if "newUserName" in asked else []
    return renamed + ([step._replace(value=_text(asked, "newPath"))] if "newPath" in asked else [])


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
        hosts, cas = _texts(discovery, "allowedHosts"), _texts(discovery, "caFingerprints")
        trusted = discovery_digest(_text(discovery, "documentUrl"), hosts, cas)
    else:
        trusted = "\n".join(_texts(shown, "keySha256"))
    audiences = _texts(record.parameters if "audiences" in record.parameters else shown, "audiences")
    return [Step(Revocation.NARROW_ISSUER, _text(record.parameters, "url"), trusted, "\n".join(audiences))]


def _create_provider(record: WriteRecord) -> Iterable[Step]:
    """Returns the revocations to repeat after a restore for the audited creation of an IAM OIDC provider.

    That write can revoke access, because the provider's client ids replace the audiences that the account accepted
    before.
    """
    url, account = _text(record.parameters, "url"), _account(record)
    client_ids = _texts(record.parameters, "clientIdList") if "clientIdList" in record.parameters else []
    added = [Step(Revocation.REMOVE_CLIENT_ID, url, one, account=account, is_undo=True) for one in client_ids]
    return [Step(Revocation.NARROW_PROVIDER, url, value="\n".join(client_ids), account=account), *added]


def _on_provider(kind: Revocation, name: str = "", *, is_undo: bool = False) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        named = name and _text(record.parameters, name)
        return [Step(kind, _provider(record), named, account=_account(record), is_undo=is_undo)]

    return steps


def _tag_provider(record: WriteRecord) -> Iterable[Step]:
    tags, step = record.parameters.get("tags") or [], Step(Revocation.SET_PROVIDER_TAG, _provider(record))
    return [step._replace(name=_text(tag, "key"), value=_text(tag, "value"), account=_account(record)) for tag in tags]


def _untag_provider(record: WriteRecord) -> Iterable[Step]:
    keys = _texts(record.parameters, "tagKeys")
    return [Step(Revocation.SET_PROVIDER_TAG, _provider(record), key, account=_account(record)) for key in keys]


def _provider(record: WriteRecord) -> str:
    return provider_url(_text(record.parameters, "openIdConnectProviderArn"))


def _add_to_organisation(record: WriteRecord) -> Iterable[Step]:
    asked = record.parameters
    path = _text(asked, "path") if asked.get("path") else ""
    return [Step(Revocation.SET_ORGANISATION, _text(asked, "account"), path, _text(asked, "organisationId"))]


def _replace_authorities_if(parameter: str) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        step = Step(Revocation.REPLACE_AUTHORITIES, time=_seconds(record.event.event_time))
        return [step] if record.parameters.get(parameter) else []

    return steps


def _recover_access_key(record: WriteRecord) -> Iterable[Step]:
    if not (count := record.response.get("deactivatedCount")):
        return []
    named = _texts(record.response, "deactivatedAccessKeyIds")
    steps = [Step(Revocation.DEACTIVATE_ACCESS_KEY, access_key_id) for access_key_id in named]
    if len(named) != count:  # The thief has created many keys. The stolen one is older, and so is among the named.
        raise Incomplete("ids for the newest of the access keys that it deactivated", steps)
    return steps


def _update_link(record: WriteRecord) -> Iterable[Step]:
    asked = record.parameters
    return [
        Step(Revocation.REMOVE_LINK_ACCOUNT, _text(asked, "peerRegion"), account, is_undo=field == "addAccounts")
        for field in ("removeAccounts", "addAccounts")
        if field in asked
        for account in _texts(asked, field)
    ]


def _drop_replica(record: WriteRecord) -> Iterable[Step]:
    """Returns the removals of regions from a multi-Region key in an audit record, to be repeated after a restore.

    One record can hold several removals, if they came in a replication message from another region.
    """
    regions = _text(record.parameters, "replicaRegion").split(",")
    drop_ids = dict(zip(regions, str(record.response.get("dropId", "")).split(","), strict=False))
    return [Step(Revocation.DROP_REPLICA, _key(record), region, drop_ids.get(region) or None) for region in regions]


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
        kind = Revocation(_text(asked, "kind"))
    except ValueError:
        raise Incomplete("kind") from None
    target, name, account = (_text(asked, field) if field in asked else "" for field in ("target", "name", "account"))
    if kind is Revocation.NARROW_KEY_POLICY and name in ADMINISTRATOR_STEPS:  # These revoked nothing.
        return []
    value, time = _text(asked, "value") if "value" in asked else None, asked.get("time")
    return [Step(kind, target, name, value, account, time if isinstance(time, int) else None)]


_DOCUMENT: Final = "policyDocument"

_STEPS: Final[dict[str, Steps]] = {
    "EnableKey": _on_key(Revocation.DISABLE_KEY, is_undo=True),
    "DisableKey": _on_key(Revocation.DISABLE_KEY),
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
    "DeregisterIssuer": _named_by(Revocation.DEREGISTER_ISSUER, "url"),
    "AddAccountToOrganisation": _add_to_organisation,
    "RemoveAccountFromOrganisation": _named_by(Revocation.SET_ORGANISATION, "account"),
    "UpdateRegionLink": _update_link,
    "RemoveRegionLink": _named_by(Revocation.REMOVE_LINK, "peerRegion"),
    "DropReplica": _drop_replica,
    "ReplicateKey": _admit_replica,
    "ReadmitReplica": _admit_replica,
    "RemoveNode": _replace_authorities_if("stolen"),
    "RenewAuthorities": _replace_authorities_if("newKeys"),
    "ReplayRevocation": _replayed,
}
handler_table([name for name, declared in AUDITED_WRITES.items() if declared.has_steps], _STEPS)

RULES: Final = {name: Rule(one.effect, _STEPS.get(name, _no_steps), one.advice) for name, one in AUDITED_WRITES.items()}
