"""Every behaviour that depends on the region version (docs/internals/decisions/region-version.md).

Code names the feature that it tests for, and never a number:

    if transition.version >= features.RECEIPTS.since:

That is a plain comparison because the request path has a budget of function calls. `make api` generates the tables in
formats.md from this module. A released feature's `since` never changes: old logs must give the same results.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    since: int
    """The first region version that has the feature."""
    summary: str
    details: str = ""
    """Its commands, rows, fields and further rules, as Markdown for formats.md."""
    fix: str = ""
    """If the feature corrects a weakness, the words with which `keycluster status` says that it is still waiting."""


# Fixes that consist of several features.
_REVOCATION_FIX: Final = "revocation of sessions and join tokens"
_UNIQUE_IDS_FIX: Final = "sessions, grants and replayed revocations bound to unique ids"
_POLICIES_FIX: Final = "rejection of unsafe trust policies and of costly wildcards"
_REPLICAS_FIX: Final = "lasting drops of replicas, and the comparison of multi-Region keys between regions"

# Version 2

VERSION_ENTRIES: Final = Feature(
    since=2,
    summary="A log entry raises the region version, and a node whose release lacks that version can't join.",
    details="the log entry VERSION; the region version as the last field of the region's row and of `node.sealed`; a "
    "join request may name a version above 1",
)
ACCOUNT_QUOTAS: Final = Feature(
    since=2,
    summary="Each account has quotas for keys, aliases and bytes.",
    details="their rows, and in the region's row the key id up to which keys are counted",
)
AWS_ROTATION_RESPONSES: Final = Feature(
    since=2,
    summary="RotateKeyOnDemand returns the key's ARN, and its error after 25 rotations has AWS's message.",
)
AWS_POLICY_JSON_ERROR: Final = Feature(
    since=2,
    summary="The error for a key policy that isn't JSON has an empty message, as in AWS.",
)
HYBRID_WRAPS: Final = Feature(
    since=2,
    summary="Domain keys are wrapped with hybrid post-quantum keys, and the state keeps none that is wrapped with "
    "X25519 alone.",
    details="the upgrade deletes all wrapped domain keys; members register a hybrid key (RegisterHybridKey, a field "
    "of their row, two of `node.sealed`); the key for the response as the last field of a join request",
)
DISK_SPACE_REPORTS: Final = Feature(
    since=2,
    summary="Members report their free disk space, so that writes that add data are rejected while disks are nearly "
    "full.",
    details="the peer message about free space, and its error in a forwarded command's reply",
)
LOG_OWNER: Final = Feature(
    since=2,
    summary="A Raft log names its node, and no other node opens it.",
)
AUDIT_JOURNAL: Final = Feature(
    since=2,
    summary="A write stays in a replicated journal until it has an audit record.",
    details="the journal's rows, and ForgetChanges",
)
AUDIT_DIGESTS: Final = Feature(
    since=2,
    summary="Nodes announce their audit files, and the leader signs digests of them.",
    details="the rows of digests",
)
KEY_LAST_USE: Final = Feature(
    since=2,
    summary="The region stores each key's last use.",
    details="NoteKeyUses, its rows, and in the region's row the time since which nodes report key uses",
)
CUSTOM_KEY_STORES: Final = Feature(
    since=2,
    summary="Custom key stores keep key material in an HSM cluster.",
    details="their rows; the store's id as the last field of a key's row",
)
IDENTITIES: Final = Feature(
    since=2,
    summary="Accounts have IAM users, roles, inline policies and sessions, and the region has issuers of identity "
    "tokens.",
    details="their rows; the last three fields of an access key's row",
)
KEY_POLICIES: Final = Feature(
    since=2,
    summary="Key policies are validated and enforced.",
    details="the last two fields of a key's row (ARN and unique id of each user and role that the policy names; the "
    "other accounts that it may allow something); the rows that list keys by such accounts",
    fix="enforcement of key policies",
)
SECURE_TRANSPORT: Final = Feature(
    since=2,
    summary="A command records whether its request arrived over TLS, for policy conditions.",
)
GRANTS: Final = Feature(
    since=2,
    summary="Keys have grants.",
    details="their rows",
)
SERVICES: Final = Feature(
    since=2,
    summary="Registered services have service-linked roles and managed keys in the accounts that enable them.",
    details="their rows; key ids that are UUIDs of version 8",
)
MAJORITY_RECOVERY: Final = Feature(
    since=2,
    summary="An operator can recover a region that has lost its majority.",
    details="RecoverRegion, the rows of forgotten members, and in the log the index up to which an operator decided",
)
RESTORES: Final = Feature(
    since=2,
    summary="A region has a recovery key, and can be restored from a backup. An operator's access can be recovered.",
    details="the row of the recovery key; in the region's row the time before which access keys need an operator's "
    "confirmation; RecoverAccessKey",
)
DOMAIN_KEY_ROTATION: Final = Feature(
    since=2,
    summary="Domain keys and CAs can be rotated.",
    details="its row; wraps of later generations; the peer messages 68 and 69; digests of states that name a "
    "generation; the last fields of RegisterHybridKey, a member's and a CA's row, both stores' meta records and "
    "`node.sealed`",
    fix="rotation of domain keys and CAs",
)
KEY_SPECS_AND_IMPORTS: Final = Feature(
    since=2,
    summary="A key can be a key pair or an HMAC key, and can have imported material.",
    details="the last two fields of a key's row (public key; fingerprint, description, expiry and import tokens' "
    "secrets of imported material); key tokens of other lengths; import tokens, and their expiry in the schedule",
)

# Version 3

TIME_IN_KEY_IDS: Final = Feature(
    since=3,
    summary="A new key's id begins with the low 16 bits of the time in milliseconds.",
)
RECEIPTS: Final = Feature(
    since=3,
    summary="`apply` chooses a write's audit event id. In version 2 it derives from the request id, which the caller "
    "chooses.",
    details="a receipt as the last field of a successful write's outcome: event id, time, the caller's access key id "
    "and address, and the ARNs of its keys and roles. The write's row in the journal gets those ARNs and the "
    "response. The event id is the low 3 bytes of the time in milliseconds (big-endian), and then the first 13 bytes "
    "of SHA-256 of `keycluster/event/2 TIME RUNNING_TIME REQUEST_ID REQUESTER`, with the log index for a command "
    "without a request id",
)
AUDIT_DRAINS: Final = Feature(
    since=3,
    summary="Nodes deliver their spooled audit records on request and before their removal, and the region records "
    "possible gaps in the trail.",
    details="drained spools and the trail's incidents: tables 65 and 66 (`cluster/schema/audit/spools.py`). "
    "ConfirmRestore adds an incident, and so does a member that leaves undrained",
)
SEVERAL_IMPORTED_MATERIALS: Final = Feature(
    since=3,
    summary="A key can have several imported materials, and rotate to a new one.",
    details="the last three fields of a backing key (whether it is held for a rotation; description and expiry, "
    "unless it is the key's first); the current backing key's id in a key's row, if that isn't the last one. "
    "RotateKeyOnDemand accepts origin EXTERNAL",
)
RETIRE_GRANT_NOT_FOUND: Final = Feature(
    since=3,
    summary="RetireGrant of a missing grant or key in the caller's account fails with `NotFoundException`.",
)
ROTATION_CHECKS_STATE_FIRST: Final = Feature(
    since=3,
    summary="RotateKeyOnDemand checks a key's state before its spec and origin, except in a custom key store.",
)
MANAGED_POLICIES: Final = Feature(
    since=3,
    summary="IAM has managed policies, groups, permissions boundaries and tags, and users and roles can be updated.",
    details="tables 70 to 77 (`cluster/schema/iam/managed_policies.py`, `cluster/schema/iam/groups.py`); the last "
    "fields of the rows of users, roles and identity counts; the documents of the AWS managed policies "
    "(`cluster/schema/iam/aws_policies.py`)",
)
ACCESS_KEY_LAST_USE: Final = Feature(
    since=3,
    summary="The region stores the last use of each user's access key.",
    details="users' access key ids in NoteKeyUses and its rows",
)
IDENTITY_PROVIDERS: Final = Feature(
    since=3,
    summary="Accounts have OIDC providers, and the leader fetches issuers' keys by OIDC discovery.",
    details="tables 90 to 93 (`cluster/schema/iam/issuers.py`); the purpose key `issuer-token`. RestoreRegion drops "
    "discovered keys",
)
REGION_LINKS: Final = Feature(
    since=3,
    summary="Regions can be linked to each other.",
    details="table 96 (`cluster/schema/multi_region/links.py`); the purpose key `link`; [link "
    "messages](#link-messages) on the native port. RestoreRegion and RecoverRegion hold all links",
)
MULTI_REGION_KEYS: Final = Feature(
    since=3,
    summary="A key can have replicas in linked regions.",
    details="tables 103 to 105 (`cluster/schema/multi_region/records.py`); `multi_region` in the row of a key; the "
    "state `PendingReplicaDeletion`; the [payloads of links](#payloads-of-links)",
)
ORGANISATIONS: Final = Feature(
    since=3,
    summary="An account can belong to an organisation, which policy conditions can test.",
    details="table 88 (`cluster/schema/iam/organisations.py`)",
)
EXTENDED_POLICIES: Final = Feature(
    since=3,
    summary="Policies may use more of AWS's policy language.",
    details="the condition keys that name this feature in `cluster/policies/condition_keys.py`; all claims of a "
    "token; unknown condition keys in an Allow; other services' statements; service-linked roles that don't exist as "
    "principals and grantees; inline policies in the language of 2008; numeric operators with `kms:ValidTo`",
)
OPERATOR_SCOPES: Final = Feature(
    since=3,
    summary="An operator's access key can have a limited scope.",
    details="the scope as a field of an access key's row",
)
UNTHROTTLED_OPERATORS: Final = Feature(
    since=3,
    summary="The limit on a principal's remembered requests doesn't throttle an operator's commands.",
)
REGION_ID: Final = Feature(
    since=3,
    summary="A region has an id that tells it from other regions of the same name.",
    details="a field of the region's row and of a [backup's head](#backup). The upgrade to version 3 sets it to the "
    "first 16 bytes, in hexadecimal, of SHA-256 of `keycluster/region-id/1` ‖ founding time u64 ‖ the certificates of "
    "the `client` and `peer` CAs",
)
BACKUP_RECORDS: Final = Feature(
    since=3,
    summary="The region records its newest verified backup.",
    details="its row",
)
BACKUP_TIME: Final = Feature(
    since=3,
    summary="A restored region records the time of its backup's last write.",
    details="a field of the region's row",
)
REVOCATION_REPLAY: Final = Feature(
    since=3,
    summary="A restored region can repeat the revocations that the audit trail shows since its backup.",
    details="the command in `cluster/schema/replay/revocations.py`",
)
HSM_MONITORING: Final = Feature(
    since=3,
    summary="The leader records changes of an HSM cluster's members, and outages of custom key stores.",
    details="the version of an HSM's member record, a cluster's last 32 removed members, and a store's outage, as the "
    "last fields of their rows",
)
SESSION_REVOCATION: Final = Feature(
    since=3,
    summary="Role sessions can be listed and revoked, are revoked with their origin, and have quotas for each role "
    "and caller.",
    details="the origin as the last field of an access key's row, and tables 36 to 39 and 48 "
    "(`cluster/schema/iam/sessions.py`). A Tick deletes up to 32 expired or revoked sessions, and adds up to 32 "
    "sessions from version 2 to the new tables",
    fix=_REVOCATION_FIX,
)
JOIN_TOKEN_REVOCATION: Final = Feature(
    since=3,
    summary="A join token can be revoked.",
    details="RevokeJoinToken",
    fix=_REVOCATION_FIX,
)
SESSION_POLICIES: Final = Feature(
    since=3,
    summary="A session can have session policies and tags.",
    details="table 85, which counts against the account's bytes",
)
SESSION_TOKENS: Final = Feature(
    since=3,
    summary="GetSessionToken issues temporary credentials.",
    details="its command (127), whose access keys expire but belong to a user or a root",
)
STEP_BUDGET: Final = Feature(
    since=3,
    summary="`apply` denies a request whose policies exceed the step budget, and rejects a policy that could.",
    details="`cluster/policies/budget.py`, and every `…_STEPS` constant of that package; the limit on parsing a "
    "principal's policies (`cluster/authorisation/stored_policies.py`)",
    fix="the step budget for policies in writes",
)
CREATE_KEY_TAG_PERMISSION: Final = Feature(
    since=3,
    summary="CreateKey with tags needs `kms:TagResource`.",
)
ROW_CHARGES: Final = Feature(
    since=3,
    summary="Aliases, users, roles, their access keys, HSM clusters, custom key stores and the rows of shared keys "
    "count against the account's bytes.",
    details="CountKeys also surveys up to 32 such rows from version 2: table 60 has its position, and table 61 the "
    "policies that exceed the step budget (`cluster/state_machine/row_charges.py`)",
)

# Version 4

TIME_CORRECTION: Final = Feature(
    since=4,
    summary="Cluster time can be set back after wrong clocks have moved it ahead.",
    details="stamps are the median, and may fall. Proven time, median, era and the backup's era end the clock's row; "
    "the era ends receipts, journal rows and spooled records. A related key's report ends with its link's "
    "incarnation. Tables 106 and 107 replace the 24-hour hold after a jump",
    fix="correction of cluster time after wrong clocks",
)
VOID_COMMANDS: Final = Feature(
    since=4,
    summary="A committed command whose handler fails can be made void, so that all members skip it.",
    details="entry kind 4; peer message 21 (term, index, failed, is quarantined); table 58 "
    "(`cluster/schema/region/voids.py`)",
    fix="voiding of commands whose handler fails",
)
RETRY_CREDENTIALS: Final = Feature(
    since=4,
    summary="A retried write gets the first response only with the same credential, and is authorised again if that "
    "response has a secret.",
    details="the credential as the last field of a stored outcome. A user's outcomes are stored under its unique id "
    "alone. `RequestAlreadyExecutedException`",
    fix="a retried write's response only for its own credential",
)
CURRENT_ARNS: Final = Feature(
    since=4,
    summary="After a rename, credentials from GetSessionToken have their user's current ARN, and "
    "UpdateRoleDescription returns current ARNs.",
    details="the path in table 32",
    fix=_UNIQUE_IDS_FIX,
)
SESSION_POLICY_IDS: Final = Feature(
    since=4,
    summary="A session is bound to its managed policies by unique id, so a new policy with the same ARN doesn't apply "
    "to it.",
    details="the unique ids in table 85, which Ticks add for older sessions",
    fix=_UNIQUE_IDS_FIX,
)
STABLE_GRANT_IDS: Final = Feature(
    since=4,
    summary="A named grant's id doesn't depend on its principals' ARNs, so CreateGrant finds it again after a rename.",
    fix=_UNIQUE_IDS_FIX,
)
REPLAY_BY_UNIQUE_ID: Final = Feature(
    since=4,
    summary="A replayed revocation tells a user or role from a later one with the same name.",
    details="the ARNs and unique ids that a write names, in its receipt, journal row and spooled audit record. A "
    "narrowed policy's missing principal gets a unique id that nobody has. A deletion spares a user or role created "
    "after the restore",
    fix=_UNIQUE_IDS_FIX,
)
IMPLICIT_TAG_CONDITIONS: Final = Feature(
    since=4,
    summary="Conditions see the tags that a session inherits, and the role's tags when a session is revoked.",
    fix="conditions on inherited tags and on all spellings of a tag",
)
RETIRE_GRANT_CONDITIONS: Final = Feature(
    since=4,
    summary="Conditions on a key, such as on its tags and aliases, apply to RetireGrant.",
    fix="conditions on a key's tags and aliases in RetireGrant",
)
HIDDEN_ROLES: Final = Feature(
    since=4,
    summary="A denial reveals nothing about another account's roles and identity providers.",
    details="such a denial has no cause. A token is checked against the account's provider only after the trust "
    "policy has allowed it",
    fix="denials that reveal nothing about other accounts' roles",
)
SESSION_TOKEN_REVOCATION: Final = Feature(
    since=4,
    summary="Credentials from GetSessionToken are listed, can be revoked, and have their own quota.",
    details="they are in tables 38 and 39. Ticks index older ones, with table 48",
    fix="revocation and a quota for GetSessionToken's credentials",
)
TRUST_POLICY_CHECKS: Final = Feature(
    since=4,
    summary="CreateRole and UpdateAssumeRolePolicy reject a trust policy that admits strangers, or tests a condition "
    "key that no request has.",
    details="the [rules](../access/identity-providers.md#unsafe-trust-policies) and messages in "
    "`cluster/policies/trust.py`",
    fix=_POLICIES_FIX,
)
STRICT_POLICY_READING: Final = Feature(
    since=4,
    summary="The step budget covers all wildcards and the reading of stored policies, and a condition that forbids a "
    "tag key forbids it in any letter case.",
    details="wildcards in `cloudtrail:` actions count towards reading a policy, and matching Action lists towards a "
    "decision. A stored policy is read only up to 20,000,000 steps, and all of a principal's up to 25,000,000. An "
    "inline policy may always be replaced by a cheaper one",
    fix=_POLICIES_FIX,
)
SESSION_CONDITIONS: Final = Feature(
    since=4,
    summary="A session's requests have `aws:MultiFactorAuthPresent`, `ISSUER:sub` and `ISSUER:aud`, and any statement "
    "may test them.",
    fix="conditions on MFA, and on the subject and audience of a session's token",
)
ISSUER_CASE_CHECKS: Final = Feature(
    since=4,
    summary="RegisterIssuer rejects a new URL that differs from another only in case.",
    details="a trust policy that names two such issuers must also allow a token when its claims are absent from the "
    "keys of the other spelling",
)
MULTI_REGION_KEY_MANAGER: Final = Feature(
    since=4,
    summary="CreateKey and ReplicateKey always return `KeyManager` `CUSTOMER` for a multi-Region key.",
    fix="the right KeyManager for new multi-Region keys",
)
ROSTERS: Final = Feature(
    since=4,
    summary="A multi-Region key has a roster of the regions that were admitted and dropped, so that no promotion or "
    "restore undoes a drop.",
    details="a key gets a roster at its next write; `cluster/schema/keys/records.py` marks the other new fields. "
    "Table 105 includes unlisted regions that have a related key",
    fix=_REPLICAS_FIX,
)
REPLICA_COMPARISON: Final = Feature(
    since=4,
    summary="Linked regions periodically compare their multi-Region keys.",
    fix=_REPLICAS_FIX,
)
REPORT_PEER_CHECK: Final = Feature(
    since=4,
    summary="A report about a multi-Region key is rejected if the link's peer has changed since it was received.",
    details="the peer's region id and incarnation as the last fields of ReceiveKeyReport",
)
REPORT_COUNTER_LIMIT: Final = Feature(
    since=4,
    summary="The limit on the counters in a multi-Region key's report rises with time, so that any accepted value can "
    "be outranked later.",
)
REPLICA_GRANT_CHECK: Final = Feature(
    since=4,
    summary="A deleted replica can't be created again until its grants are removed, because it would inherit them.",
)
DISCARDED_MATERIAL: Final = Feature(
    since=4,
    summary="Deleting pending imported material at a primary key erases it at the replicas too.",
)
REPLICA_DROP_REPLAY: Final = Feature(
    since=4,
    summary="A restored region can repeat the drop of a replica from the audit trail.",
)
REPLICA_POLICY_ERROR: Final = Feature(
    since=4,
    summary="ReplicateKey's error names the policy's user or role that the replica's region lacks.",
)
TRUST_ANCHOR_CHANGES: Final = Feature(
    since=4,
    summary="A registered HSM cluster's trust anchor can be replaced.",
    details="a cluster's first trust anchor, as the last field of its row. RegisterHsmCluster ends with the trust "
    "anchor that it replaces, and UpdateHsmMembers with that and its successor",
)
BACKUP_INDEX: Final = Feature(
    since=4,
    summary="A verified backup is recorded with its log index, and a backup's head has the era of cluster time.",
    details="the log index as the last field of RecordBackup, and of the row of the newest verified backup",
)
DENIAL_CAUSES: Final = Feature(
    since=4,
    summary="The audit record of a denied request has the cause.",
    details="the cause (`cluster/wire/denial.py`), as the last field of an outcome and of a spooled audit record",
)
REVISED_AWS_POLICIES: Final = Feature(
    since=4,
    summary="The AWS managed policies for auditors cover CloudTrail, `tag:GetResources` and Keycluster's own reads.",
    details="the documents in `REVISED` of `cluster/schema/iam/aws_policies.py`",
)
POLICY_REVIEW: Final = Feature(
    since=4,
    summary="A background scan lists the stored policies that the region would no longer accept.",
    details="CountKeys also reviews stored policies. Table 60 has its progress in the row `policies`. Table 61's rows "
    "gain `is_over_budget` and `trust_problem`, and also cover groups, managed policies and, under 0xFF ‖ account ‖ "
    "unique id, a principal's policies together. A write that changes shared policies adds the row `recheck` ‖ "
    "account to table 60; CountKeys then rescans that account's users and roles",
)
INSTANCE_PROFILES: Final = Feature(
    since=4,
    summary="IAM has instance profiles.",
    details="tags 52 to 57, tables 78 and 79 (`cluster/schema/iam/instance_profiles.py`), and the last field of the "
    "identity counts. DeleteRole rejects a role that is in a profile",
)
SESSION_TAG_ERRORS: Final = Feature(
    since=4,
    summary="Invalid session tags fail with `InvalidParameterValueException`, as in AWS.",
)
ROLE_LAST_USE: Final = Feature(
    since=4,
    summary="The region stores each role's last use.",
    details="roles' unique ids in NoteKeyUses and its rows",
)
TAGGING_API: Final = Feature(
    since=4,
    summary="The tagging API's GetResources lists keys by their tags.",
    details="statements with `tag:GetResources` count towards selecting statements. The resources and conditions of "
    "one for that action alone are compiled by each decision on it, within its step budget",
)
PUBLIC_ADDRESS: Final = Feature(
    since=4,
    summary="The region stores its public address.",
    details="tags 172 and 173, and table 54 (`cluster/schema/region/public_address.py`)",
)
ARCHIVE: Final = Feature(
    since=4,
    summary="The region can write its log to a continuous archive.",
    details="tags 165 to 169 and tables 52 and 53 (`cluster/schema/region/archive.py`). A backing key ends with "
    "whether it awaits the archive. A reimport of usable material keeps its log index",
)
DUPLICATE_NAME_ERROR: Final = Feature(
    since=4,
    summary="The error for a policy with a duplicate JSON name says which name it is.",
)
MATERIAL_LENGTH_ERROR: Final = Feature(
    since=4,
    summary="The error for imported material of the wrong length states the required length.",
)
JOIN_PREVIEW: Final = Feature(
    since=4,
    summary="A new node can use its join token to ask for the region's settings before it joins.",
)
MOVED_SEAL_ALIASES: Final = Feature(
    since=4,
    summary="A KMS seal still opens after its alias has moved to another key. While `hold_version` is lower, a node "
    "also tests whether an older release could open it.",
)

# Version 5

PORTABLE_ROLE_RESPONSES: Final = Feature(
    since=5,
    summary="UpdateRoleDescription shows a trust policy's current principals with every Python release.",
    fix="equal responses to UpdateRoleDescription with every Python release",
)
DIGEST_MAJORITY: Final = Feature(
    since=5,
    summary="If members' states differ, a majority of the voters decides which member stops.",
    details="the peer messages 22 and 23 (`cluster/consensus/divergence.py`)",
    fix="a majority's decision on which node is damaged",
)
REQUIRED_SESSION_TERMS: Final = Feature(
    since=5,
    summary="A session with policies or tags can't be used if their row is missing.",
    details="an access key's row ends with whether the session has that row",
)
REQUIRED_ARCHIVE_ROW: Final = Feature(
    since=5,
    summary="A node that lacks the archive's row doesn't take the region for one without an archive.",
    details="the region's row ends with whether there is an archive",
)
SHARED_SETTINGS: Final = Feature(
    since=5,
    summary="The region stores the settings that its nodes share, so that a restore brings them back.",
    details="tag 174 and table 57 (`cluster/schema/region/settings.py`)",
)
ROLLBACK_DETECTION: Final = Feature(
    since=5,
    summary="A region that starts behind its own archive waits for a confirmation, like a restored one.",
    details="a MAC as the last field of a segment's head; tags 176, 177 and 179; the rollback's index and time as "
    "the last field of a granted lease. Until the confirmation, `apply` "
    "rejects an older credential with `KeyUnavailableException`",
    fix="detection of a rollback to old disks",
)
FAILBACK: Final = Feature(
    since=5,
    summary="A region records whether it has compared keys with each linked region, and can catch up before its "
    "restore is confirmed.",
    details="tag 227 and table 97 (`cluster/schema/multi_region/comparisons.py`); the last field of ConfirmRegionLink",
    fix="retryable errors for material that a returning region has missed",
)
SWITCHOVER: Final = Feature(
    since=5,
    summary="An operator can change which members vote, for a switchover to a standby site.",
    details="tag 178 (`cluster/schema/region/members.py`)",
)
TIMELINE_PARENTS: Final = Feature(
    since=5,
    summary="A timeline of the archive records its parent, and the log index of the fork.",
    details="the last field of the region's row, and of the head of an archive's snapshot",
)
ANNOUNCED_DELETIONS: Final = Feature(
    since=5,
    summary="An absent replica counts as deleted only if its region had reported the deletion as scheduled.",
    details="whether the key is pending deletion, as the last field of a report and of its stored copy. Scheduling or "
    "cancelling a deletion queues the key",
    fix="no deletion of a multi-Region key after another region's rollback",
)
REPLACED_INCARNATIONS: Final = Feature(
    since=5,
    summary="A link that was accepted or confirmed with fast clocks can be confirmed again after a restore.",
    details="a link's row ends with the peer's last 16 replaced incarnations. An incarnation that is dated in the "
    "future gives way to any that isn't among them",
)
SINGLE_COPIES: Final = Feature(
    since=5,
    summary="A multi-Region key remembers the loss of its last related key, until it has another or an operator "
    "accepts that.",
    details="that key's region, as the last field of `multi_region` in a key's row; tag 232",
)
TAKE_BACK: Final = Feature(
    since=5,
    summary="An operator can take back a lost key from a backup or the archive.",
    details="tag 175 (`cluster/schema/keys/take_back.py`)",
)
OPERATOR_COPIES: Final = Feature(
    since=5,
    summary="The audit record of an operator's write is copied to each account that it concerns and, if it affects "
    "custody, to the region's trail.",
    details="those trails, as the last field of a receipt and of a journal row; in the region's row, the time of the "
    "upgrade",
    fix="operators' writes in tenants' trails, and the search for custody changes",
)
CUSTODY: Final = Feature(
    since=5,
    summary="The region records changes to the custody of its keys, can require a quorum's approval for them, and has "
    "the scope `daily` for operators who make none.",
    details="tags 75 to 77 and tables 62 to 64 (`cluster/schema/region/custody.py`); the last field of RestoreRegion. "
    "The texts in `cluster/state_machine/custody/descriptions.py` are stored and signed",
    fix="the record of custody changes",
)
JOIN_TOKEN_ISSUERS: Final = Feature(
    since=5,
    summary="An unused join token ends with the access key that issued it, and with a recovery of the region.",
    details="that access key's id, as the last field of a token's row",
    fix="the end of join tokens with the access key that issued them",
)
RECOVERY_KEY_HISTORY: Final = Feature(
    since=5,
    summary="An earlier recovery key can be set again only with its own authentication key.",
    details="table 49, and the last two fields of SetRecoveryKey",
    fix="rejection of a recovery key that only has the name of an earlier one",
)
SESSION_ORIGINS: Final = Feature(
    since=5,
    summary="A session's audit records name the callers that it descends from.",
    details="the last field of a spooled record's session",
)
DELIVERY_REPORTS: Final = Feature(
    since=5,
    summary="Nodes report up to when their audit records are delivered, so that a search can say how complete it is.",
    details="command 88, and the last five fields of a row in table 65",
)

# Version 6

SIGNED_JOINS: Final = Feature(
    since=6,
    summary="A join request is signed with the new node's peer key. A node that supports this demands it of a repeated "
    "join, in any region version.",
    details="the last field of a join request",
)
EXCLUSIVE_RECOVERY: Final = Feature(
    since=6,
    summary="The recovery of an operator's access key can deactivate all others with the scope `all` or `daily`.",
    details="the last field of RecoverAccessKey, and its response",
    fix="`access-key recover --deactivate-others`",
)
SEARCHES_BY_ROLE: Final = Feature(
    since=6,
    summary="`LookupEvents` can count a role's sessions as one caller.",
    details="the page tokens of a search with `group_by_role`",
)
BOUNDED_CA_REPLACEMENTS: Final = Feature(
    since=6,
    summary="An access key with the scope `daily` can't replace the CAs' keys if that would drop a cross-certificate.",
    fix="the limit on a daily key's replacements of the CAs",
)
KEY_INVENTORIES: Final = Feature(
    since=6,
    summary="Each account's audit trail lists its keys once a day, so that a bill needs no older records.",
    details="the audit event `KeyInventory`",
)
DEVICE_KEY_BLOBS: Final = Feature(
    since=6,
    summary="A custom key store's HSM cluster can use a device key.",
    details="blobs of suite 2 that are up to 44 bytes longer, and the last field of the HSM link's `LogIn`",
)

# Version 7

TERM_HISTORY: Final = Feature(
    since=7,
    summary="Members compare their histories when they connect, and a leader that lacks applied commands stops.",
    details="table 59 (`cluster/schema/region/terms.py`), and the last field of a peer's hello",
    fix="the detection of a rollback that happened while a member was away",
)
UNAMBIGUOUS_CONTEXTS: Final = Feature(
    since=7,
    summary="A grant isn't created if a policy tests a name that its constraint has twice, in different case and with "
    "different values. Nodes that support this deny such an encryption in any region version.",
    fix="the denial of grants whose encryption context is ambiguous",
)
REGISTERED_ISSUERS: Final = Feature(
    since=7,
    summary="A new policy is rejected if a restriction relies on a claim of an issuer that isn't registered.",
    fix="rejection of a Deny with a mistyped issuer",
)
RECOVERY_AS_ROLLBACK: Final = Feature(
    since=7,
    summary="A region that is recovered from a node that lacks writes keeps applications out, also without an archive.",
    details="NoteRollback with an empty timeline",
)
NODE_LISTS: Final = Feature(
    since=7,
    summary="A node lists the region's nodes in its audit directory, so that a bill notices an absent node's files.",
    details="the audit trail's files `keycluster/nodes/REGION_NODE.json`",
)

FEATURES: Final = {name: value for name, value in globals().items() if isinstance(value, Feature)}
"""All features by name, in the order above."""
