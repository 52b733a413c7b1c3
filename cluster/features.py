"""The behaviours that depend on the region version (docs/internals/decisions/region-version.md).

Code names the feature that it tests for, and never a number:

    if transition.version >= features.RECEIPTS.since:

That is a plain comparison because the request path has a budget of function calls. "Versions" in formats.md has each
feature's formats. A released feature's `since` never changes: old logs must give the same results.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Feature:
    since: int
    """The first region version that has the feature."""
    fix: str = ""
    """If an unreleased feature corrects a weakness, the words with which `keycluster status` says that it waits."""


ACCOUNT_QUOTAS: Final = Feature(2)
"""Each account has quotas for keys, aliases and bytes."""
AWS_ROTATION_RESPONSES: Final = Feature(2)
"""RotateKeyOnDemand returns the key's ARN, and its error after 25 rotations has AWS's message."""
AWS_POLICY_JSON_ERROR: Final = Feature(2)
"""The error for a key policy that isn't JSON has an empty message, as in AWS."""
HYBRID_WRAPS: Final = Feature(2)
"""Domain keys are wrapped with hybrid post-quantum keys, and the state keeps none that is wrapped with X25519 alone."""
DISK_SPACE_REPORTS: Final = Feature(2)
"""Nodes report their free disk space, so that writes that add data are rejected while disks are nearly full."""
LOG_OWNER: Final = Feature(2)
"""A Raft log names its node, and no other node opens it."""
AUDIT_JOURNAL: Final = Feature(2)
"""A write stays in a replicated journal until it has an audit record."""
AUDIT_DIGESTS: Final = Feature(2)
"""Nodes announce their audit files, and the leader signs digests of them."""
KEY_LAST_USE: Final = Feature(2)
"""The region stores each key's last use."""
CUSTOM_KEY_STORES: Final = Feature(2)
"""Custom key stores keep key material in an HSM cluster."""
IDENTITIES: Final = Feature(2)
"""Accounts have IAM users, roles, inline policies and sessions, and the region has issuers of identity tokens."""
KEY_POLICIES: Final = Feature(2)
"""Key policies are validated and enforced."""
SECURE_TRANSPORT: Final = Feature(2)
"""A command records whether its request arrived over TLS, for policy conditions."""
GRANTS: Final = Feature(2)
"""Keys have grants."""
SERVICES: Final = Feature(2)
"""Registered services have service-linked roles and managed keys in the accounts that enable them."""
MAJORITY_RECOVERY: Final = Feature(2)
"""An operator can recover a region that has lost its majority."""
RESTORES: Final = Feature(2)
"""A region has a recovery key, and can be restored from a backup. An operator's access can be recovered."""
DOMAIN_KEY_ROTATION: Final = Feature(2)
"""Domain keys and CAs can be rotated."""
KEY_SPECS_AND_IMPORTS: Final = Feature(2)
"""A key can be a key pair or an HMAC key, and can have imported material."""

RECEIPTS: Final = Feature(3)
"""`apply` chooses a write's audit event id. In version 2 it derives from the request id, which the caller chooses."""
AUDIT_DRAINS: Final = Feature(3)
"""Nodes deliver their spooled audit records on request and before their removal, and the region records possible gaps
in the trail.
"""
SEVERAL_IMPORTED_MATERIALS: Final = Feature(3)
"""A key can have several imported materials, and rotate to a new one."""
RETIRE_GRANT_NOT_FOUND: Final = Feature(3)
"""RetireGrant of a missing grant or key in the caller's account fails with `NotFoundException`."""
ROTATION_CHECKS_STATE_FIRST: Final = Feature(3)
"""RotateKeyOnDemand checks a key's state before its spec and origin, except in a custom key store."""
MANAGED_POLICIES: Final = Feature(3)
"""IAM has managed policies, groups, permissions boundaries and tags, and users and roles can be updated."""
ACCESS_KEY_LAST_USE: Final = Feature(3)
"""The region stores the last use of each user's access key."""
IDENTITY_PROVIDERS: Final = Feature(3)
"""Accounts have OIDC providers, and the leader fetches issuers' keys by OIDC discovery."""
REGION_LINKS: Final = Feature(3)
"""Regions can be linked to each other."""
MULTI_REGION_KEYS: Final = Feature(3)
"""A key can have replicas in linked regions."""
ORGANISATIONS: Final = Feature(3)
"""An account can belong to an organisation, which policy conditions can test."""
EXTENDED_POLICIES: Final = Feature(3)
"""Policies may use more of AWS's policy language."""
OPERATOR_SCOPES: Final = Feature(3)
"""An operator's access key can have a limited scope."""
UNTHROTTLED_OPERATORS: Final = Feature(3)
"""The limit on a principal's remembered requests doesn't throttle an operator's commands."""
REGION_ID: Final = Feature(3)
"""A region has an id that tells it from other regions of the same name."""
BACKUP_RECORDS: Final = Feature(3)
"""The region records its newest verified backup."""
BACKUP_TIME: Final = Feature(3)
"""A restored region records the time of its backup's last write."""
REVOCATION_REPLAY: Final = Feature(3)
"""A restored region can repeat the revocations that the audit trail shows since its backup."""
HSM_MONITORING: Final = Feature(3)
"""The leader records changes of an HSM cluster's members, and outages of custom key stores."""
SESSION_REVOCATION: Final = Feature(3)
"""Role sessions can be listed and revoked, are revoked with their origin, and have quotas for each role and caller."""
JOIN_TOKEN_REVOCATION: Final = Feature(3)
"""A join token can be revoked."""
SESSION_POLICIES: Final = Feature(3)
"""A session can have session policies and tags."""
SESSION_TOKENS: Final = Feature(3)
"""GetSessionToken issues temporary credentials."""
STEP_BUDGET: Final = Feature(3)
"""`apply` denies a request whose policies exceed the step budget, and rejects a policy that could."""
CREATE_KEY_TAG_PERMISSION: Final = Feature(3)
"""CreateKey with tags needs `kms:TagResource`."""
ROW_CHARGES: Final = Feature(3)
"""Aliases, users, roles, their access keys, HSM clusters, custom key stores and the rows of shared keys count against
the account's bytes.
"""

TIME_CORRECTION: Final = Feature(4)
"""Cluster time can be set back after wrong clocks have moved it ahead."""
VOID_COMMANDS: Final = Feature(4)
"""A committed command whose handler fails can be made void, so that all nodes skip it."""
RETRY_CREDENTIALS: Final = Feature(4)
"""A retried write gets the first response only with the same credential, and is authorised again if that response has a
secret.
"""
CURRENT_ARNS: Final = Feature(4)
"""After a rename, credentials from GetSessionToken have their user's current ARN, and UpdateRoleDescription returns
current ARNs.
"""
SESSION_POLICY_IDS: Final = Feature(4)
"""A session is bound to its managed policies by unique id, so a new policy with the same ARN doesn't apply to it."""
STABLE_GRANT_IDS: Final = Feature(4)
"""A named grant's id doesn't depend on its principals' ARNs, so CreateGrant finds it again after a rename."""
REPLAY_BY_UNIQUE_ID: Final = Feature(4)
"""A replayed revocation tells a user or role from a later one with the same name."""
IMPLICIT_TAG_CONDITIONS: Final = Feature(4)
"""Conditions see the tags that a session inherits, and the role's tags when a session is revoked."""
RETIRE_GRANT_CONDITIONS: Final = Feature(4)
"""Conditions on a key, such as on its tags and aliases, apply to RetireGrant."""
HIDDEN_ROLES: Final = Feature(4)
"""A denial reveals nothing about another account's roles and identity providers."""
SESSION_TOKEN_REVOCATION: Final = Feature(4)
"""Credentials from GetSessionToken are listed, can be revoked, and have their own quota."""
TRUST_POLICY_CHECKS: Final = Feature(4)
"""CreateRole and UpdateAssumeRolePolicy reject a trust policy that admits strangers, or tests a condition key that no
request has.
"""
STRICT_POLICY_READING: Final = Feature(4)
"""The step budget covers all wildcards and the reading of stored policies, and a condition that forbids a tag key
forbids it in any letter case.
"""
SESSION_CONDITIONS: Final = Feature(4)
"""A session's requests have `aws:MultiFactorAuthPresent`, `ISSUER:sub` and `ISSUER:aud`, and any statement may test
them.
"""
ISSUER_CASE_CHECKS: Final = Feature(4)
"""RegisterIssuer rejects a new URL that differs from another only in case."""
MULTI_REGION_KEY_MANAGER: Final = Feature(4)
"""CreateKey and ReplicateKey always return `KeyManager` `CUSTOMER` for a multi-Region key."""
ROSTERS: Final = Feature(4)
"""A multi-Region key has a roster of the regions that were admitted and dropped, so that no promotion or restore undoes
a drop.
"""
REPORT_PEER_CHECK: Final = Feature(4)
"""A report about a multi-Region key is rejected if the link's peer has changed since it was received."""
REPORT_COUNTER_LIMIT: Final = Feature(4)
"""The limit on the counters in a multi-Region key's report rises with time, so that any accepted value can be outranked
later.
"""
REPLICA_GRANT_CHECK: Final = Feature(4)
"""A deleted replica can't be created again until its grants are removed, because it would inherit them."""
DISCARDED_MATERIAL: Final = Feature(4)
"""Deleting pending imported material at a primary key erases it at the replicas too."""
REPLICA_DROP_REPLAY: Final = Feature(4)
"""A restored region can repeat the drop of a replica from the audit trail."""
REPLICA_POLICY_ERROR: Final = Feature(4)
"""ReplicateKey's error names the policy's user or role that the replica's region lacks."""
TRUST_ANCHOR_CHANGES: Final = Feature(4)
"""A registered HSM cluster's trust anchor can be replaced."""
DENIAL_CAUSES: Final = Feature(4)
"""The audit record of a denied request has the cause."""
REVISED_AWS_POLICIES: Final = Feature(4)
"""The AWS managed policies for auditors cover CloudTrail, `tag:GetResources` and Keycluster's own reads."""
POLICY_REVIEW: Final = Feature(4)
"""A background scan lists the stored policies that the region would no longer accept."""
INSTANCE_PROFILES: Final = Feature(4)
"""IAM has instance profiles."""
SESSION_TAG_ERRORS: Final = Feature(4)
"""Invalid session tags fail with `InvalidParameterValueException`, as in AWS."""
ROLE_LAST_USE: Final = Feature(4)
"""The region stores each role's last use."""
PUBLIC_ADDRESS: Final = Feature(4)
"""The region stores its public address."""
ARCHIVE: Final = Feature(4)
"""The region can write its log to a continuous archive."""
DUPLICATE_NAME_ERROR: Final = Feature(4)
"""The error for a policy with a duplicate JSON name says which name it is."""
MATERIAL_LENGTH_ERROR: Final = Feature(4)
"""The error for imported material of the wrong length states the required length."""

DIGEST_MAJORITY: Final = Feature(5)
"""If nodes' states differ, a majority of the voters decides which node stops."""
REQUIRED_SESSION_TERMS: Final = Feature(5)
"""A session with policies or tags can't be used if their row is missing."""
REQUIRED_ARCHIVE_ROW: Final = Feature(5)
"""A node that lacks the archive's row doesn't take the region for one without an archive."""
SHARED_SETTINGS: Final = Feature(5)
"""The region stores the settings that its nodes share, so that a restore brings them back."""
ROLLBACK_DETECTION: Final = Feature(5)
"""A region that starts behind its own archive waits for a confirmation, like a restored one."""
FAILBACK: Final = Feature(5)
"""A region records whether it has compared keys with each linked region, and can catch up before its restore is
confirmed.
"""
SWITCHOVER: Final = Feature(5)
"""An operator can change which nodes vote, for a switchover to a standby site."""
TIMELINE_PARENTS: Final = Feature(5)
"""A timeline of the archive records its parent, and the log index of the fork."""
ANNOUNCED_DELETIONS: Final = Feature(5)
"""An absent replica counts as deleted only if its region had reported the deletion as scheduled.

A linked region without this feature announces no deletion, so its deleted replica counts as missing here. It can also
take a lost replica for a deleted one, and tell the key's other regions so.
"""
REPLACED_INCARNATIONS: Final = Feature(5)
"""A link that was accepted or confirmed with fast clocks can be confirmed again after a restore."""
SINGLE_COPIES: Final = Feature(5)
"""A multi-Region key remembers the loss of its last related key, until it has another or an operator accepts that."""
TAKE_BACK: Final = Feature(5)
"""An operator can take back a lost key from a backup or the archive."""
OPERATOR_COPIES: Final = Feature(5)
"""The audit record of an operator's write is copied to each account that it concerns and, if it affects custody, to the
region's trail.
"""
CUSTODY: Final = Feature(5)
"""The region records changes to the custody of its keys, can require a quorum's approval for them, and has the scope
`daily` for operators who make none.
"""
JOIN_TOKEN_ISSUERS: Final = Feature(5)
"""An unused join token ends with the access key that issued it, and with a recovery of the region."""
RECOVERY_KEY_HISTORY: Final = Feature(5)
"""An earlier recovery key can be set again only with its own authentication key."""
DELIVERY_REPORTS: Final = Feature(5)
"""Nodes report up to when their audit records are delivered, so that a search can say how complete it is."""

EXCLUSIVE_RECOVERY: Final = Feature(6)
"""The recovery of an operator's access key can deactivate all others with the scope `all` or `daily`."""
BOUNDED_CA_REPLACEMENTS: Final = Feature(6)
"""An access key with the scope `daily` can't replace the CAs' keys if that would drop a cross-certificate."""

TERM_HISTORY: Final = Feature(7)
"""Nodes compare their histories when they connect, and a leader that lacks applied commands stops."""
UNAMBIGUOUS_CONTEXTS: Final = Feature(7)
"""A grant isn't created if a policy tests a name that its constraint has twice, in different case and with different
values. Nodes that support this deny such an encryption in any region version.
"""
REGISTERED_ISSUERS: Final = Feature(7)
"""A new policy is rejected if a restriction relies on a claim of an issuer that isn't registered."""
RECOVERY_AS_ROLLBACK: Final = Feature(7)
"""A region that is recovered from a node that lacks writes keeps applications out, also without an archive."""
ACCOUNTS: Final = Feature(7)
"""Accounts have names and a life cycle, and the region has a guardrail. The rise registers the existing accounts."""
AUDIT_SCOPE: Final = Feature(7)
"""An operator's access key can have the scope `audit`, and that scope and `all` read any account."""
GRANT_ORIGINS: Final = Feature(7)
"""A grant records the access keys that it came from, and an operator can revoke it by them."""
LIBRARY_SYNTAX: Final = Feature(7)
"""Python 3.15's parsers refuse two values that earlier releases stored."""

VALUE_SYNTAX: Final = Feature(8)
"""Base64 in a policy may have superfluous padding again. A condition's list may be empty in an Allow with a plain
operator.
"""
SPOOL_SPACE_REPORTS: Final = Feature(8)
"""A node with a full spool stays ready unless another voter has space."""
ERASURE_EVIDENCE: Final = Feature(8)
"""The region tracks where an erased account's keys may remain."""
REPEATED_GRANT_ORIGINS: Final = Feature(8)
"""Repeating a named grant makes the caller its origin."""
WITHDRAWN_USER_KEYS: Final = Feature(8)
"""DeactivateAccessKey names the user of an access key that it deletes, and the region remembers the latest 64 such ids.
"""
HIDDEN_SESSION_OWNERS: Final = Feature(8)
"""A denial of RevokeRoleSessions doesn't name the session's role or user, and reads the same for an absent one."""
GUARDED_LOGINS: Final = Feature(8)
"""The guardrail sees an identity token's issuer, subject and audience when it decides the login."""
GUARDED_REPLICAS: Final = Feature(8)
"""The guardrail and a suspension refuse a new replica or primary that arrives from another region."""
GUARDRAIL_PRINCIPALS: Final = Feature(8)
"""A guardrail's statement may have `"Principal": "*"`."""
GUARDRAIL_CHANGES: Final = Feature(8)
"""The description of SetGuardrail has its changes, and its approval request the access that would end."""
OPERATOR_LOGINS: Final = Feature(8)
"""Operators sign on, and people can be revoked. Operators' access keys have a name, a creator and an expiry."""
CERTIFICATE_LOGINS: Final = Feature(8)
"""Machines log in with certificates. A trust policy that admits them must name a trust anchor."""
DISABLED_MATERIAL: Final = Feature(8)
"""A key's old material can be disabled, and each material's last use is stored."""
THEFTS: Final = Feature(8)
"""The region records a theft, and a lock-out ends all credentials."""
NAMED_SUSPENSIONS: Final = Feature(8)
"""A denied write names a key's suspension to the callers of account rule A9. Reads do so in every version."""
RATE_LIMITS: Final = Feature(8)
"""The use of an account's keys can have a rate limit."""

FEATURES: Final = {name: value for name, value in globals().items() if isinstance(value, Feature)}
"""All features by name, in the order above."""
