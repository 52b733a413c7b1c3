"""The behaviours that depend on the region version (docs/internals/decisions/region-version.md).

Code names the feature that it tests for, and never a number:

    if transition.version >= features.RECEIPTS.since:

That is a plain comparison because the request path has a budget of function calls. "Versions" in formats.md describes
each feature. A released feature's `since` never changes: old logs must give the same results.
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
AWS_ROTATION_RESPONSES: Final = Feature(2)
AWS_POLICY_JSON_ERROR: Final = Feature(2)
HYBRID_WRAPS: Final = Feature(2)
DISK_SPACE_REPORTS: Final = Feature(2)
LOG_OWNER: Final = Feature(2)
AUDIT_JOURNAL: Final = Feature(2)
AUDIT_DIGESTS: Final = Feature(2)
KEY_LAST_USE: Final = Feature(2)
CUSTOM_KEY_STORES: Final = Feature(2)
IDENTITIES: Final = Feature(2)
KEY_POLICIES: Final = Feature(2)
SECURE_TRANSPORT: Final = Feature(2)
GRANTS: Final = Feature(2)
SERVICES: Final = Feature(2)
MAJORITY_RECOVERY: Final = Feature(2)
RESTORES: Final = Feature(2)
DOMAIN_KEY_ROTATION: Final = Feature(2)
KEY_SPECS_AND_IMPORTS: Final = Feature(2)

RECEIPTS: Final = Feature(3)
AUDIT_DRAINS: Final = Feature(3)
SEVERAL_IMPORTED_MATERIALS: Final = Feature(3)
RETIRE_GRANT_NOT_FOUND: Final = Feature(3)
ROTATION_CHECKS_STATE_FIRST: Final = Feature(3)
MANAGED_POLICIES: Final = Feature(3)
ACCESS_KEY_LAST_USE: Final = Feature(3)
IDENTITY_PROVIDERS: Final = Feature(3)
REGION_LINKS: Final = Feature(3)
MULTI_REGION_KEYS: Final = Feature(3)
ORGANISATIONS: Final = Feature(3)
EXTENDED_POLICIES: Final = Feature(3)
OPERATOR_SCOPES: Final = Feature(3)
UNTHROTTLED_OPERATORS: Final = Feature(3)
REGION_ID: Final = Feature(3)
BACKUP_RECORDS: Final = Feature(3)
BACKUP_TIME: Final = Feature(3)
REVOCATION_REPLAY: Final = Feature(3)
HSM_MONITORING: Final = Feature(3)
SESSION_REVOCATION: Final = Feature(3)
JOIN_TOKEN_REVOCATION: Final = Feature(3)
SESSION_POLICIES: Final = Feature(3)
SESSION_TOKENS: Final = Feature(3)
STEP_BUDGET: Final = Feature(3)
CREATE_KEY_TAG_PERMISSION: Final = Feature(3)
ROW_CHARGES: Final = Feature(3)

TIME_CORRECTION: Final = Feature(4)
VOID_COMMANDS: Final = Feature(4)
RETRY_CREDENTIALS: Final = Feature(4)
CURRENT_ARNS: Final = Feature(4)
SESSION_POLICY_IDS: Final = Feature(4)
STABLE_GRANT_IDS: Final = Feature(4)
REPLAY_BY_UNIQUE_ID: Final = Feature(4)
IMPLICIT_TAG_CONDITIONS: Final = Feature(4)
RETIRE_GRANT_CONDITIONS: Final = Feature(4)
HIDDEN_ROLES: Final = Feature(4)
SESSION_TOKEN_REVOCATION: Final = Feature(4)
TRUST_POLICY_CHECKS: Final = Feature(4)
STRICT_POLICY_READING: Final = Feature(4)
SESSION_CONDITIONS: Final = Feature(4)
ISSUER_CASE_CHECKS: Final = Feature(4)
MULTI_REGION_KEY_MANAGER: Final = Feature(4)
ROSTERS: Final = Feature(4)
REPORT_PEER_CHECK: Final = Feature(4)
REPORT_COUNTER_LIMIT: Final = Feature(4)
REPLICA_GRANT_CHECK: Final = Feature(4)
DISCARDED_MATERIAL: Final = Feature(4)
REPLICA_DROP_REPLAY: Final = Feature(4)
REPLICA_POLICY_ERROR: Final = Feature(4)
TRUST_ANCHOR_CHANGES: Final = Feature(4)
DENIAL_CAUSES: Final = Feature(4)
REVISED_AWS_POLICIES: Final = Feature(4)
POLICY_REVIEW: Final = Feature(4)
INSTANCE_PROFILES: Final = Feature(4)
SESSION_TAG_ERRORS: Final = Feature(4)
ROLE_LAST_USE: Final = Feature(4)
PUBLIC_ADDRESS: Final = Feature(4)
ARCHIVE: Final = Feature(4)
DUPLICATE_NAME_ERROR: Final = Feature(4)
MATERIAL_LENGTH_ERROR: Final = Feature(4)

DIGEST_MAJORITY: Final = Feature(5)
REQUIRED_SESSION_TERMS: Final = Feature(5)
REQUIRED_ARCHIVE_ROW: Final = Feature(5)
SHARED_SETTINGS: Final = Feature(5)
ROLLBACK_DETECTION: Final = Feature(5)
FAILBACK: Final = Feature(5)
SWITCHOVER: Final = Feature(5)
TIMELINE_PARENTS: Final = Feature(5)
ANNOUNCED_DELETIONS: Final = Feature(5)
REPLACED_INCARNATIONS: Final = Feature(5)
SINGLE_COPIES: Final = Feature(5)
TAKE_BACK: Final = Feature(5)
OPERATOR_COPIES: Final = Feature(5)
CUSTODY: Final = Feature(5)
JOIN_TOKEN_ISSUERS: Final = Feature(5)
RECOVERY_KEY_HISTORY: Final = Feature(5)
DELIVERY_REPORTS: Final = Feature(5)

EXCLUSIVE_RECOVERY: Final = Feature(6)
BOUNDED_CA_REPLACEMENTS: Final = Feature(6)

TERM_HISTORY: Final = Feature(7)
UNAMBIGUOUS_CONTEXTS: Final = Feature(7)
REGISTERED_ISSUERS: Final = Feature(7)
RECOVERY_AS_ROLLBACK: Final = Feature(7)
ACCOUNTS: Final = Feature(7)
AUDIT_SCOPE: Final = Feature(7)
GRANT_ORIGINS: Final = Feature(7)
LIBRARY_SYNTAX: Final = Feature(7)

VALUE_SYNTAX: Final = Feature(8)
SPOOL_SPACE_REPORTS: Final = Feature(8)
ERASURE_EVIDENCE: Final = Feature(8)
REPEATED_GRANT_ORIGINS: Final = Feature(8)
WITHDRAWN_USER_KEYS: Final = Feature(8)
GUARDED_LOGINS: Final = Feature(8, fix="the guardrail decides logins by their tokens' claims")
GUARDED_REPLICAS: Final = Feature(8, fix="the guardrail and suspensions decide arriving replicas and primaries")
GUARDRAIL_PRINCIPALS: Final = Feature(8)
GUARDRAIL_CHANGES: Final = Feature(8)
OPERATOR_LOGINS: Final = Feature(8)
CERTIFICATE_LOGINS: Final = Feature(8)
DISABLED_MATERIAL: Final = Feature(8)
THEFTS: Final = Feature(8)
NAMED_SUSPENSIONS: Final = Feature(8)
RATE_LIMITS: Final = Feature(8)

FEATURES: Final = {name: value for name, value in globals().items() if isinstance(value, Feature)}
"""All features by name, in the order above."""
