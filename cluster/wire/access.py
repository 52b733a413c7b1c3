"""Requests and responses for simulating and analysing access decisions, searching keys, and managing role sessions.

They exist only in the native API. Fields are named and encoded like those in operations.py.
"""

from typing import Annotated, Final

from msgspec import field

from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

ReferenceText = Annotated[str, Length(1, 2_048)]
ActionText = Annotated[str, Length(5, 128), Pattern(r"^[a-z]+:[A-Za-z]+$")]
RoleNameText = Annotated[str, Length(1, 64), Pattern(r"^[A-Za-z0-9_+=,.@-]+$")]
KEY_STATES: Final = (
    "Enabled",
    "Disabled",
    "PendingDeletion",
    "PendingImport",
    "Unavailable",
    "Creating",
    "Updating",
    "PendingReplicaDeletion",
)


class ConditionKeyValues(Shape, frozen=True, kw_only=True):
    """A condition key and its values in the simulated request."""

    name: Annotated[str, Length(1, 256)]
    """The condition key, for example `aws:SourceIp`."""
    values: Annotated[tuple[Annotated[str, Length(0, 2_048)], ...], Length(1, 100)]


CERTIFICATE_PREFIX = "certificate "
"""Begins `RoleSession.started_by` if a certificate has started the session's chain."""


class SimulateAccessRequest(Shape, frozen=True, kw_only=True):
    principal: ReferenceText | None = None
    """The ARN of a user, role, role session or account root, or just the ARN's resource part, such as `user/alice`.
    Or the access key id of an existing session, to use that session's policies and tags."""
    web_identity_token: Annotated[str, Length(4, 20_000)] | None = None
    """An identity token to simulate the request with, instead of `principal`."""
    action_name: ActionText
    """The action as written in policies, for example `kms:Encrypt`."""
    resource: ReferenceText | None = None
    """A key (in any form that requests accept), user, role or alias. Absent if the action has no resource."""
    encryption_context: dict[str, str] | None = None
    """The request's encryption context. For CreateGrant, this is the context in the grant's constraint."""
    conditions: Annotated[tuple[ConditionKeyValues, ...], Length(0, 100)] | None = None
    """Values for other condition keys. The rest have the values of a plain request that the caller sends now."""
    session_policy: Annotated[str, Length(1, 8_192)] | None = None
    """An inline session policy, if `principal` is a role. The next two fields also describe the role's session."""
    session_policy_arns: Annotated[tuple[ReferenceText, ...], Length(0, 10)] | None = None
    session_tags: dict[str, str] | None = None
    certificate: Annotated[str, Length(1, 32_768)] | None = None
    """A certificate and its intermediates in PEM, instead of `principal`. The action is then `sts:AssumeRole`."""


class Statement(Shape, frozen=True, kw_only=True):
    """Identifies a statement in a policy."""

    policy_type: str
    """`key policy`, `identity policy`, `trust policy`, `permissions boundary`, `session policy` or `guardrail`."""
    policy_name: str
    """The ARN of a managed policy, or the name of an inline one. A group's is followed by `of group` and its name.
    Empty for the guardrail."""
    number: int
    """The statement's position in the policy, starting at 1."""
    sid: str | None = None
    group: str | None = None
    """The group through which the user has the managed policy, if it isn't attached to the user itself."""


class SimulateAccessResponse(Shape, frozen=True, kw_only=True):
    allowed: bool
    principal: str
    """The principal's ARN or, for an identity token or a certificate, that of its issuer or trust anchor."""
    subject: str | None = None
    """The subject of the identity token, or the certificate's name."""
    resource: str
    reason: str
    """A short explanation of the decision."""
    message: str | None = None
    """The error message that the principal would get."""
    statement: Statement | None = None
    """The deciding statement. Absent if there is none, or if it is in a policy that the caller may not read."""
    grant_id: str | None = None
    """The deciding grant, if the caller may list the key's grants."""
    missing: str | None = None
    """The type of the policy that lacks an allowing statement, as in `Statement.policy_type`."""
    near_misses: tuple[Statement, ...] = ()
    """Statements that allow the action on another resource, or under conditions that aren't met."""
    denied_action: str | None = None
    """`sts:TagSession`, if the role could be assumed, but not with session tags."""


class GetCallerPermissionsRequest(Shape, frozen=True, kw_only=True):
    action_names: Annotated[tuple[ActionText, ...], Length(1, 24)]
    """The actions as written in policies, for example `kms:DisableKey`."""
    resource: ReferenceText | None = None
    """A key, user, group or role of the caller's account. If absent, an IAM action is checked for any resource."""


class GetCallerPermissionsResponse(Shape, frozen=True, kw_only=True):
    denied_actions: tuple[str, ...] = ()
    """The actions that would be denied now, whatever the request's other fields. The rest may be allowed or denied."""
    account_name: str | None = None
    """The name of the caller's account, if it has one."""
    is_operator: bool | None = None
    """Whether the caller has an operator's access key."""


CHECKED_ISSUERS_MAX: Final = 100
CHECKED_ISSUER_CHARACTERS_MAX: Final = 255
IssuerNameText = Annotated[str, Length(1, CHECKED_ISSUER_CHARACTERS_MAX)]


class CheckSessionClaimsRequest(Shape, frozen=True, kw_only=True):
    issuers: Annotated[tuple[IssuerNameText, ...], Length(0, CHECKED_ISSUERS_MAX)]
    """The issuers of a policy's `ISSUER:sub` and `ISSUER:aud` keys: URLs without `https://`, the host in lower case."""


class CheckSessionClaimsResponse(Shape, frozen=True, kw_only=True):
    sessions_have_claims: bool | None = None
    """Always true. Only clients of release 0.8.0 require the field."""
    unregistered_issuers: tuple[str, ...] = ()
    """The request's issuers that aren't registered in the region."""


ALLOWED: Final = "allowed"
CONDITIONAL: Final = "conditional"
DENIED: Final = "denied"
ASSUME_ROLE: Final = "sts:AssumeRole"
ROLES_PER_REQUEST_MAX: Final = 50


class AccessCondition(Shape, frozen=True, kw_only=True):
    """A condition on which access depends."""

    effect: str
    """`Allow` if meeting the condition can allow a request, `Deny` if it denies the request."""
    text: str
    statement: Statement | None = None
    """The statement that has the condition, if it comes from a policy."""
    grant_id: str | None = None
    other_grants: int = 0
    """The number of the principal's other grants for the action. Each allows it under its own constraint."""


class AccessDecision(Shape, frozen=True, kw_only=True):
    access: str
    """`allowed` or `denied` if that holds for every request, otherwise `conditional`."""
    reason: str
    statement: Statement | None = None
    """The deciding statement. For conditional access, the one that allows a request that meets the conditions."""
    grant_id: str | None = None
    conditions: tuple[AccessCondition, ...] = ()
    has_more_conditions: bool = False
    """Whether further statements or grants may have conditions that aren't listed."""
    is_limited: bool = False
    """For the entry `*`: whether the conditions admit only particular organisations, users or roles."""


class ActionAccess(Shape, frozen=True, kw_only=True):
    """The decision that several actions of one principal share."""

    actions: tuple[str, ...]
    decision: AccessDecision
    previous: AccessDecision | None = None
    """In a preview, the decision under the current key policy."""
    is_unchanged: bool = False
    """Whether both policies are certain to decide a preview's call alike."""


class PrincipalAccess(Shape, frozen=True, kw_only=True):
    principal: str
    """An ARN, or `*` for all accounts that have no entry of their own."""
    type: str
    """`root`, `user`, `role`, `service`, `session`, `external` (another account's user, role or session), `account`
    (the rest of another account) or `anyone`. A role stands for its sessions that have no entry of their own."""
    access: tuple[ActionAccess, ...]


class GetKeyAccessRequest(Shape, frozen=True, kw_only=True):
    key_id: ReferenceText
    """The id or ARN of a key in the caller's account."""
    action_names: Annotated[tuple[ActionText, ...], Length(1, 100)] | None = None
    """The actions to analyse. The default is all that apply to the key."""
    principal_filter: ReferenceText | None = None
    """Selects the principals whose ARN contains this string, ignoring case."""
    include_denied: bool | None = None
    """Also lists denied actions, and principals without any access."""
    marker: ReferenceText | None = None
    """The previous response's `next_marker`."""


class GetKeyAccessResponse(Shape, frozen=True, kw_only=True):
    key_arn: str
    actions: tuple[str, ...]
    principals: tuple[PrincipalAccess, ...]
    """A page may be empty and not be the last. Its last principal's actions may continue on the next page."""
    next_marker: str | None = None


class GetRoleAccessRequest(Shape, frozen=True, kw_only=True):
    role_names: Annotated[tuple[RoleNameText, ...], Length(1, ROLES_PER_REQUEST_MAX)]
    """Roles of the caller's account. Those that don't exist are ignored."""
    marker: ReferenceText | None = None
    """The previous response's `next_marker`."""


class RoleTrust(Shape, frozen=True, kw_only=True):
    """A principal that can assume roles."""

    principal: str
    type: str
    """As in `PrincipalAccess`, `provider` (an issuer's tokens), `anchor` (its certificates) or `service principal`."""
    roles: tuple[str, ...]
    """The ARNs of the roles that share the decision."""
    decision: AccessDecision


class GetRoleAccessResponse(Shape, frozen=True, kw_only=True):
    trusts: tuple[RoleTrust, ...]
    """A page may be empty and not be the last."""
    next_marker: str | None = None


class GetIdentityAccessRequest(Shape, frozen=True, kw_only=True):
    marker: ReferenceText | None = None
    """The previous response's `next_marker`."""


class GetIdentityAccessResponse(Shape, frozen=True, kw_only=True):
    principals: tuple[PrincipalAccess, ...]
    """The account's principals that may perform an action that can widen access, on any resource. `sts:AssumeRole`
    means a role of another account. Paginated like `GetKeyAccessResponse.principals`."""
    next_marker: str | None = None


class RecordedCall(Shape, frozen=True, kw_only=True):
    """An earlier request, as its audit record describes it."""

    account: Annotated[str, Pattern(r"^[0-9]{12}$")]
    principal_id: Annotated[str, Length(1, 128), Pattern(r"^[A-Za-z0-9_+=,.@:-]+$")]
    """The record's `userIdentity.principalId`. A role's id alone stands for any session that no policy names."""
    action_name: ActionText
    encryption_context: dict[str, str] | None = None
    """The request's encryption context. Absent if it is unknown, and empty if the request had none."""
    conditions: Annotated[tuple[ConditionKeyValues, ...], Length(0, 20)] | None = None
    """The known values of other condition keys."""


class PreviewKeyPolicyRequest(Shape, frozen=True, kw_only=True):
    key_id: ReferenceText
    """The id or ARN of a key in the caller's account."""
    policy: Annotated[str, Length(0, 131_072)]
    principal_filter: ReferenceText | None = None
    """Selects the principals whose ARN contains this string, ignoring case."""
    calls: Annotated[tuple[RecordedCall, ...], Length(1, 100)] | None = None
    """Requests to decide under both policies. The response then has `calls` instead of `changes`."""
    with_alias: Annotated[str, Length(1, 256)] | None = None
    without_alias: Annotated[str, Length(1, 256)] | None = None
    """Both policies are evaluated as if the key had the first of these aliases, and lacked the second."""
    marker: ReferenceText | None = None
    """The previous response's `next_marker`."""


class PolicyProblem(Shape, frozen=True, kw_only=True):
    message: str
    line: int
    """The position in the policy's text. Lines and columns start at 1."""
    column: int


class PreviewKeyPolicyResponse(Shape, frozen=True, kw_only=True):
    key_arn: str
    error: PolicyProblem | None = None
    """The reason why PutKeyPolicy would reject the document. The following fields are then empty."""
    warnings: tuple[PolicyProblem, ...] = ()
    """On the first page only."""
    locks_out_caller: bool = False
    """Whether the new policy would deny the caller PutKeyPolicy."""
    changes: tuple[PrincipalAccess, ...] = ()
    """The decisions that would change, paginated like `GetKeyAccessResponse.principals`."""
    calls: tuple[ActionAccess, ...] = ()
    """The decisions for the first of the request's `calls`, at least one. Send the others again."""
    assumes_aliases: bool = False
    """Whether `with_alias` or `without_alias` was applied."""
    next_marker: str | None = None


class SearchKeysRequest(Shape, frozen=True, kw_only=True):
    """Finds the keys that match all given filters. A filter matches only on data that the caller may read."""

    text: Annotated[str, Length(1, 256)] | None = None
    """Part of an alias name, or at least four characters from the start of a key id. Case is ignored. If it begins with
    `alias/`, it matches the start of an alias name."""
    tag_key: Annotated[str, Length(1, 128)] | None = None
    """The exact key of a tag."""
    tag_value: Annotated[str, Length(0, 256)] | None = None
    """The exact value of the tag `tag_key`."""
    key_state: Annotated[str, OneOf(*KEY_STATES)] | None = None
    key_manager: Annotated[str, OneOf("CUSTOMER", "AWS")] | None = None
    origin: Annotated[str, OneOf("AWS_KMS", "EXTERNAL", "AWS_CLOUDHSM")] | None = None
    custom_key_store_id: Annotated[str, Length(1, 64)] | None = None
    brief: bool | None = None
    """Leaves out each key's summary and tags."""
    detailed: bool | None = None
    """Adds each key's policy, grants, rotation and last use."""
    include_last_use: bool | None = None
    """Adds each key's last use."""
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The default is 100. A page covers at most 10,000 keys, so it may have fewer matches than `limit`, or none, and
    still not be the last."""
    marker: Annotated[str, Length(1, 1_024)] | None = None
    """The previous response's `next_marker`."""


class KeySummary(Shape, frozen=True, kw_only=True):
    """The main fields of DescribeKey's `KeyMetadata`."""

    key_state: str
    key_spec: str
    key_usage: str
    key_manager: str
    origin: str
    description: str
    creation_date: UnixSeconds
    multi_region: bool
    custom_key_store_id: str | None = None
    deletion_date: UnixSeconds | None = None


class GrantSummary(Shape, frozen=True, kw_only=True):
    grantee: str
    """An ARN or a service principal."""
    operations: tuple[str, ...]
    is_constrained: bool = False


class KeyDetails(Shape, frozen=True, kw_only=True):
    policy: str
    """The key policy as it was written."""
    principals: dict[str, str]
    """The current ARN of each user, role and session that the policy names. Deleted ones are absent."""
    grants: tuple[GrantSummary, ...]
    has_more_grants: bool = False
    """If true, only ListGrants has all grants."""
    multi_region_key_type: str = ""
    is_rotating: bool = False
    material_date: UnixSeconds | None = None
    """The time at which the key got its current material."""
    last_used_date: UnixSeconds | None = None


class FoundKeyUse(Shape, frozen=True, kw_only=True):
    """The main fields of GetKeyLastUsage's response."""

    operation: str | None = None
    timestamp: UnixSeconds | None = None
    tracking_start_date: UnixSeconds | None = None


class FoundKey(Shape, frozen=True, kw_only=True):
    key_id: str
    key_arn: str
    aliases: tuple[str, ...] | None = None
    """Absent without the permission `kms:ListAliases`."""
    summary: KeySummary | None = None
    """Absent without the permission `kms:DescribeKey` on this key."""
    tags: dict[str, str] | None = None
    """Absent without the permission `kms:ListResourceTags` on this key."""
    details: KeyDetails | None = None
    """Also needs the permissions to read the key's policy, grants, rotation status, rotations and last use."""
    last_use: FoundKeyUse | None = None
    """Absent without `include_last_use`, or without the permission `kms:GetKeyLastUsage` on this key."""


class SearchKeysResponse(Shape, frozen=True, kw_only=True):
    keys: tuple[FoundKey, ...]
    """In the order of their ids."""
    searched: int
    """The number of keys that this page covers, matching or not."""
    next_marker: str | None = None
    """Absent on the last page."""


class GetAuthorizationDetailsRequest(Shape, frozen=True, kw_only=True):
    marker: ReferenceText | None = None
    """The previous response's `next_marker`."""


class IdentityDetails(Shape, frozen=True, kw_only=True):
    """A user, role or group."""

    arn: str
    unique_id: str
    policies: dict[str, str]
    """The inline policies, by name."""
    attached: tuple[str, ...] = ()
    """The ARNs of the attached managed policies."""
    boundary: str = ""
    tags: dict[str, str] | None = None
    groups: tuple[str, ...] = ()
    """The unique ids of a user's groups."""
    trust_policy: str = ""
    """A role's trust policy as it was written."""
    principals: dict[str, str] | None = None
    """The current ARN of each user, role and session that the trust policy names. Deleted ones are absent."""


class GetAuthorizationDetailsResponse(Shape, frozen=True, kw_only=True):
    identities: tuple[IdentityDetails, ...]
    policies: dict[str, str]
    """The documents of managed policies, by ARN. Each that is in use is on some page."""
    root_arn: str
    region: str
    time: UnixSeconds
    tracking_start_date: UnixSeconds | None = None
    """The time since which the region records the last use of keys. Absent if it doesn't yet."""
    tracks_access_keys: bool = False
    """Always true."""
    organisation_id: str = ""
    organisation_path: str = ""
    service: str = ""
    """The principal of the service that owns the account, if any."""
    is_suspended: bool = False
    """Whether the account is suspended or closed. Then only an auditor gets this response."""
    guardrail_for_own: tuple[ActionAccess, ...] = ()
    guardrail_for_others: tuple[ActionAccess, ...] = ()
    """The reviewed actions that the region's guardrail denies on the account's keys and roles, always or under
    conditions: to the account's own principals, and to all others. On the last page only."""
    next_marker: str | None = None


class ListRoleSessionsRequest(Shape, frozen=True, kw_only=True):
    role_name: RoleNameText | None = None
    """The role whose sessions to list. If absent, all of the account's, including those from GetSessionToken."""
    access_key_id: Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")] | None = None
    """Instead of `role_name`: lists only this session, also if the caller started it in another account."""
    limit: Annotated[int, Range(1, 1000)] | None = None
    """A page has at most 100 sessions. It may have fewer than `limit`, or none, and still not be the last."""
    marker: Annotated[str, Length(1, 64), Pattern(r"^[A-Z2-7]+$")] | None = None
    """The previous response's `next_marker`."""


class RoleSession(Shape, frozen=True, kw_only=True):
    """A session that is neither expired nor revoked."""

    access_key_id: str
    role_name: str
    session_name: str
    """Both names are empty for credentials from GetSessionToken, which act as `started_by`."""
    created: UnixSeconds
    expires: UnixSeconds
    started_by: str | None = None
    """The caller that started the session or its chain: a user's ARN, another account's number, or an identity token's
    issuer and subject. Absent for sessions from release 0.2.0."""
    source_access_key_id: str | None = None
    """The long-term access key that the caller used, if it is a user of this account."""
    earlier_callers: tuple[str, ...] | None = None
    """The ARNs of this account's other users and roles whose credentials led to the session."""


class ListRoleSessionsResponse(Shape, frozen=True, kw_only=True):
    sessions: tuple[RoleSession, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class RevokeRoleSessionsRequest(Shape, frozen=True, kw_only=True):
    """Revokes sessions. Exactly one of the fields must be set."""

    role_name: RoleNameText | None = None
    """Revokes all current sessions of this role."""
    access_key_id: Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")] | None = None
    """Revokes this session."""


class RevokeRoleSessionsResponse(Shape, frozen=True, kw_only=True):
    role_arn: str
    """Empty for credentials from GetSessionToken."""
    user_arn: str | None = None
    """The user or root whose credentials from GetSessionToken were revoked."""


class TagFilter(Shape, frozen=True, kw_only=True):
    key: Annotated[str, Length(1, 128)] | None = None
    values: Annotated[tuple[Annotated[str, Length(0, 256)], ...], Length(0, 20)] | None = None
    """The tag must have one of these values. Without any, it may have every value."""


class GetResourcesRequest(Shape, frozen=True, kw_only=True):
    """Has the fields of the Resource Groups Tagging API (2017-01-26). A key must match all tag filters."""

    pagination_token: Annotated[str, Length(0, 2_048)] | None = None
    tag_filters: Annotated[tuple[TagFilter, ...], Length(0, 50)] | None = None
    resources_per_page: int | None = None
    tags_per_page: int | None = None
    resource_type_filters: Annotated[tuple[Annotated[str, Length(0, 256)], ...], Length(0, 100)] | None = None
    include_compliance_details: bool | None = None
    exclude_compliant_resources: bool | None = None
    resource_arn_list: Annotated[tuple[Annotated[str, Length(1, 1_011)], ...], Length(1, 100)] | None = field(
        default=None, name="ResourceARNList"
    )


class ResourceTag(Shape, frozen=True, kw_only=True):
    key: str
    value: str


class ComplianceDetails(Shape, frozen=True, kw_only=True):
    noncompliant_keys: tuple[str, ...]
    keys_with_noncompliant_values: tuple[str, ...]
    compliance_status: bool


class ResourceTagMapping(Shape, frozen=True, kw_only=True):
    resource_arn: str = field(name="ResourceARN")
    tags: tuple[ResourceTag, ...]
    compliance_details: ComplianceDetails | None = None


class GetResourcesResponse(Shape, frozen=True, kw_only=True):
    pagination_token: str
    """Empty on the last page. Any other page may be short or empty."""
    resource_tag_mapping_list: tuple[ResourceTagMapping, ...]
