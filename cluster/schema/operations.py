"""The catalogue of operations: the path that each takes through a node, and the key states that it requires.

Every layer reads the same entry. A node's dispatcher and `apply` enforce it; client methods, wire types and the table
in docs/api.md are generated from it (`make api`). Anything that follows from the name is left out: `CreateKey` has the
types `CreateKeyRequest` and `CreateKeyResponse`, its handlers and the client's method are called `create_key`, and its
policy action is `kms:CreateKey`.

Source of key states: AWS KMS developer guide, "Key states of AWS KMS keys". That table allows either DisabledException
or KMSInvalidStateException for the use of a key pending deletion. We raise KMSInvalidStateException, as for every other
operation in that state.

Source of errors: the AWS KMS API Reference, operation by operation.
"""

from typing import Final

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.identity_operations import IDENTITY_OPERATIONS
from keycluster.cluster.schema.key_stores import state_of
from keycluster.cluster.schema.operation import KeyStates as KeyStates
from keycluster.cluster.schema.operation import Operation as Operation
from keycluster.cluster.schema.operation import Plane as Plane
from keycluster.cluster.schema.operation import Service as Service
from keycluster.cluster.schema.records import AWS_KMS, EXTERNAL, KeyRecord, KeyState, StateReader
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    DisabledException,
    KeyUnavailableException,
    KmsError,
    KMSInternalException,
    KMSInvalidStateException,
    UnsupportedOperationException,
)

_ON_KEY: Final = ("key_id",)
_IN_STORE: Final = ("custom_key_store_id",)
_DATA_KEY: Final = ("key_id", "key_spec", "number_of_bytes", "encryption_context")
_DATA_KEY_PAIR: Final = ("key_id", "key_pair_spec", "encryption_context")
_RECORDED: Final = {
    "Encrypt": ("key_id", "encryption_algorithm", "encryption_context"),
    "Decrypt": ("key_id", "encryption_algorithm", "encryption_context"),
    "ReEncrypt": (
        "source_key_id",
        "source_encryption_algorithm",
        "source_encryption_context",
        "destination_key_id",
        "destination_encryption_algorithm",
        "destination_encryption_context",
    ),
    "GenerateDataKey": _DATA_KEY,
    "GenerateDataKeyWithoutPlaintext": _DATA_KEY,
    "GenerateDataKeyPair": _DATA_KEY_PAIR,
    "GenerateDataKeyPairWithoutPlaintext": _DATA_KEY_PAIR,
    "GetPublicKey": _ON_KEY,
    "Sign": ("key_id", "message_type", "signing_algorithm"),
    "Verify": ("key_id", "message_type", "signing_algorithm"),
    "GenerateMac": ("key_id", "mac_algorithm"),
    "VerifyMac": ("key_id", "mac_algorithm"),
    "DeriveSharedSecret": ("key_id", "key_agreement_algorithm"),
    "Encapsulate": ("key_id", "encapsulation_algorithm"),
    "Decapsulate": ("key_id", "encapsulation_algorithm"),
    "GenerateRandom": ("number_of_bytes", "custom_key_store_id"),
    "DescribeKey": _ON_KEY,
    "ListKeys": ("limit", "marker"),
    "ListAliases": ("key_id", "limit", "marker"),
    "ListResourceTags": ("key_id", "limit", "marker"),
    "GetKeyPolicy": ("key_id", "policy_name"),
    "ListKeyPolicies": ("key_id", "limit", "marker"),
    "GetKeyRotationStatus": _ON_KEY,
    "ListKeyRotations": ("key_id", "include_key_material", "limit", "marker"),
    "GetKeyLastUsage": _ON_KEY,
    "CreateKey": (
        "policy",
        "description",
        "key_usage",
        "customer_master_key_spec",
        "key_spec",
        "origin",
        "custom_key_store_id",
        "bypass_policy_lockout_safety_check",
        "tags",
        "multi_region",
        "xks_key_id",
    ),
    "EnableKey": _ON_KEY,
    "DisableKey": _ON_KEY,
    "ScheduleKeyDeletion": ("key_id", "pending_window_in_days"),
    "CancelKeyDeletion": _ON_KEY,
    "UpdateKeyDescription": ("key_id", "description"),
    "PutKeyPolicy": ("key_id", "policy_name", "policy", "bypass_policy_lockout_safety_check"),
    "TagResource": ("key_id", "tags"),
    "UntagResource": ("key_id", "tag_keys"),
    "CreateAlias": ("alias_name", "target_key_id"),
    "UpdateAlias": ("alias_name", "target_key_id"),
    "DeleteAlias": ("alias_name",),
    "CreateGrant": (
        "key_id",
        "grantee_principal",
        "retiring_principal",
        "operations",
        "constraints",
        "name",
        "grantee_service_principal",
        "retiring_service_principal",
    ),
    "ListGrants": ("key_id", "grant_id", "grantee_principal", "grantee_service_principal", "limit", "marker"),
    "ListRetirableGrants": ("retiring_principal", "retiring_service_principal", "limit", "marker"),
    "RetireGrant": ("key_id", "grant_id"),
    "RevokeGrant": ("key_id", "grant_id"),
    "EnableKeyRotation": ("key_id", "rotation_period_in_days"),
    "DisableKeyRotation": _ON_KEY,
    "RotateKeyOnDemand": _ON_KEY,
    "GetParametersForImport": ("key_id", "wrapping_algorithm", "wrapping_key_spec"),
    "ImportKeyMaterial": (
        "key_id",
        "valid_to",
        "expiration_model",
        "import_type",
        "key_material_description",
        "key_material_id",
    ),
    "DeleteImportedKeyMaterial": ("key_id", "key_material_id"),
    "ReplicateKey": ("key_id", "replica_region", "policy", "bypass_policy_lockout_safety_check", "description", "tags"),
    "PromoteReplica": ("key_id",),
    "DropReplica": ("key_id", "replica_region"),
    "ListRelatedKeys": ("related_region", "limit", "marker"),
    "UpdatePrimaryRegion": ("key_id", "primary_region"),
    "CreateCustomKeyStore": ("custom_key_store_name", "cloud_hsm_cluster_id", "custom_key_store_type"),
    "DescribeCustomKeyStores": ("custom_key_store_id", "custom_key_store_name", "limit", "marker"),
    "UpdateCustomKeyStore": ("custom_key_store_id", "new_custom_key_store_name", "cloud_hsm_cluster_id"),
    "DeleteCustomKeyStore": _IN_STORE,
    "ConnectCustomKeyStore": _IN_STORE,
    "DisconnectCustomKeyStore": _IN_STORE,
    "RegisterHsmCluster": ("cluster_id",),
    "DeregisterHsmCluster": ("cluster_id",),
    "IssueJoinToken": ("az", "role"),
    "RevokeJoinToken": ("token_id",),
    "RemoveNode": ("node_id", "stolen"),
    "RenewAuthorities": ("new_keys",),
    "TransferLeadership": ("node_id",),
    "CreateAccessKey": ("account", "operator"),
    "DeactivateAccessKey": ("access_key_id",),
    "ListAccessKeys": ("limit", "marker"),
    "ListAuditHeads": ("limit", "marker"),
    "DescribeAccount": ("account",),
    "SetAccountQuota": ("account", "keys_max", "aliases_max", "bytes_max"),
    "ReadBackup": ("backup_id", "number"),
    "SetRecoveryKey": ("replace",),
    "RecordBackup": ("taken", "recovery_key"),
    "CreateScopedAccessKey": ("account", "scope"),
    "ReplayRevocation": ("kind", "account", "target", "name", "value", "time", "event_id", "dry_run"),
    "RegisterIssuer": ("url", "audiences"),
    "DeregisterIssuer": ("url",),
    "ListIssuers": ("limit", "marker"),
    "RegisterService": ("name", "account"),
    "ListServices": ("limit", "marker"),
    "AddAccountToOrganisation": ("account", "organisation_id", "path"),
    "RemoveAccountFromOrganisation": ("account",),
    "ListOrganisationAccounts": ("limit", "marker"),
    "OfferRegionLink": ("peer_region", "accounts"),
    "AcceptRegionLink": ("peer_region", "fingerprint", "addresses"),
    "UpdateRegionLink": ("peer_region", "add_accounts", "remove_accounts", "addresses"),
    "RemoveRegionLink": ("peer_region",),
    "ConfirmRegionLink": ("peer_region",),
}
"""`Operation.recorded` of each operation. For one that isn't listed, no request field is recorded."""


def _kms(
    name: str,
    plane: Plane,
    key_states: KeyStates | None,
    unavailable: type[KmsError],
    summary: str,
    *,
    action: str | None = None,
    destination_action: str | None = None,
    clearances: int = 1,
    aliases: bool = False,
) -> Operation:
    action = action or f"kms:{name}"
    aliases = aliases or plane is Plane.DATA
    return Operation(
        name,
        plane,
        key_states,
        unavailable,
        summary,
        action,
        destination_action,
        clearances,
        aliases,
        recorded=_RECORDED.get(name, ()),
    )


def _operators(name: str, summary: str) -> Operation:
    recorded = _RECORDED.get(name, ())
    action = f"keycluster:{name}"
    own = Service.KEYCLUSTER
    return Operation(name, Plane.OPERATOR, None, KMSInternalException, summary, action, recorded=recorded, service=own)


def _hsm(name: str, plane: Plane, summary: str) -> Operation:
    """Defines an operation on a tenant's HSM clusters. In AWS these belong to a separate service, CloudHSM."""
    action, recorded = f"keycluster:{name}", _RECORDED.get(name, ())
    own = Service.KEYCLUSTER
    return Operation(name, plane, None, KMSInternalException, summary, action, recorded=recorded, service=own)


_SIMULATE_ACCESS: Final = Operation(
    "SimulateAccess",
    Plane.READ,
    None,
    KMSInternalException,
    "Reports whether a user, role or account may perform an action, and which statement or grant decides.",
    "iam:SimulatePrincipalPolicy",  # AWS's action for policy simulation.
    recorded=("principal", "action_name", "resource", "encryption_context"),
    service=Service.KEYCLUSTER,
    hides_its_time=True,
)

_TRAIL_READS: Final = tuple(
    Operation(
        name, Plane.READ, None, KMSInternalException, summary, action, recorded=recorded, service=Service.KEYCLUSTER
    )
    for name, action, recorded, summary in (
        (
            "LookupEvents",
            "cloudtrail:LookupEvents",
            ("key", "principal", "operation", "result", "start_time", "end_time", "lookup_attributes", "max_results"),
            "Searches the account's audit trail, newest first (paginated). The AWS API serves it as CloudTrail's.",
        ),
        ("GetUsage", "keycluster:GetUsage", ("month",), "Reports the account's calls, key-hours and costs by month."),
        ("VerifyTrail", "keycluster:VerifyTrail", ("days",), "Verifies the account's recent audit files and digests."),
    )
)


def _analysis(name: str, summary: str) -> Operation:
    """Defines an analysis of a key's permissions. It shows the account's identities, so `kms:*` doesn't allow it."""
    action, recorded, own = f"keycluster:{name}", ("key_id", "principal_filter", "marker"), Service.KEYCLUSTER
    return Operation(
        name, Plane.READ, KeyStates.ANY, KMSInternalException, summary, action, recorded=recorded, service=own
    )


_SEARCH_KEYS: Final = Operation(
    "SearchKeys",
    Plane.READ,
    None,
    DependencyTimeoutException,
    "Finds the account's keys by alias, id, tag, state or origin, and describes them (paginated).",
    "kms:ListKeys",  # Each key's details need the permissions of the operations that return them.
    recorded=("text", "tag_key", "tag_value", "key_state", "key_manager", "origin", "custom_key_store_id", "marker"),
    service=Service.KEYCLUSTER,
    hides_its_time=True,
)

_LIST_NODES: Final = Operation(
    "ListNodes",
    Plane.READ,
    None,
    KMSInternalException,
    "Lists the region's nodes and their addresses. `KeyClient` calls this to discover nodes.",
    "keycluster:ListNodes",
    clearances=0,  # Every client needs to discover the nodes.
    service=Service.KEYCLUSTER,
)

_DATA, _READ, _WRITE = Plane.DATA, Plane.READ, Plane.WRITE
_ANY, _NOT_PENDING, _ENABLED, _PENDING = KeyStates.ANY, KeyStates.NOT_PENDING, KeyStates.ENABLED, KeyStates.PENDING
_SWITCHABLE = KeyStates.SWITCHABLE
_KEY, _TIMEOUT, _INTERNAL = KeyUnavailableException, DependencyTimeoutException, KMSInternalException

_CATALOGUE: Final = (
    _kms(
        "Encrypt",
        _DATA,
        _ENABLED,
        _KEY,
        "Encrypts up to 4,096 bytes with a KMS key. The ciphertext identifies its key for `decrypt`.",
    ),
    _kms(
        "Decrypt",
        _DATA,
        _ENABLED,
        _KEY,
        "Decrypts a ciphertext. If `key_id` is given and isn't its key, raises IncorrectKeyException.",
    ),
    _kms(
        "ReEncrypt",
        _DATA,
        _ENABLED,
        _KEY,
        "Re-encrypts a ciphertext with another key or encryption context. The plaintext never leaves the node.",
        action="kms:ReEncryptFrom",
        destination_action="kms:ReEncryptTo",
        clearances=2,
    ),
    _kms(
        "GenerateDataKey",
        _DATA,
        _ENABLED,
        _KEY,
        "Generates a data key and returns it in plaintext and encrypted. Pass `key_spec` or `number_of_bytes`.",
    ),
    _kms(
        "GenerateDataKeyWithoutPlaintext",
        _DATA,
        _ENABLED,
        _KEY,
        "Generates a data key and returns only its encrypted copy, to be decrypted where it is used.",
    ),
    _kms(
        "GenerateDataKeyPair",
        _DATA,
        _ENABLED,
        _KEY,
        "Generates a data key pair, and returns the private key in plaintext and encrypted.",
    ),
    _kms(
        "GenerateDataKeyPairWithoutPlaintext",
        _DATA,
        _ENABLED,
        _KEY,
        "Generates a data key pair, and returns the private key only in encrypted form.",
    ),
    _kms(
        "GetPublicKey",
        _DATA,
        _ENABLED,
        _KEY,
        "Returns an asymmetric key's public key, as DER-encoded SubjectPublicKeyInfo.",
    ),
    _kms("Sign", _DATA, _ENABLED, _KEY, "Signs up to 4,096 bytes, or the digest of a message of any length."),
    _kms(
        "Verify", _DATA, _ENABLED, _KEY, "Verifies a signature. Raises KMSInvalidSignatureException if it is invalid."
    ),
    _kms("GenerateMac", _DATA, _ENABLED, _KEY, "Returns the HMAC of up to 4,096 bytes."),
    _kms("VerifyMac", _DATA, _ENABLED, _KEY, "Verifies an HMAC. Raises KMSInvalidMacException if it is invalid."),
    _kms("DeriveSharedSecret", _DATA, _ENABLED, _KEY, "Derives a shared secret from a peer's public key with ECDH."),
    _kms("Encapsulate", _DATA, _ENABLED, _KEY, "Generates a shared secret and its ciphertext with ML-KEM."),
    _kms(
        "Decapsulate",
        _DATA,
        _ENABLED,
        _KEY,
        "Returns a ciphertext's shared secret. A modified ciphertext gives a different secret, not an error.",
    ),
    _kms("GenerateRandom", _DATA, None, _TIMEOUT, "Returns up to 1,024 random bytes."),
    _kms("DescribeKey", _READ, _ANY, _TIMEOUT, "Describes a key, given its id, ARN, alias or alias ARN.", aliases=True),
    _kms("ListKeys", _READ, None, _TIMEOUT, "Lists the account's keys (paginated)."),
    _SEARCH_KEYS,
    _kms("ListAliases", _READ, _ANY, _TIMEOUT, "Lists the aliases of the account or of one key (paginated)."),
    _kms("ListResourceTags", _READ, _ANY, _INTERNAL, "Lists a key's tags (paginated)."),
    _kms("GetKeyPolicy", _READ, _ANY, _TIMEOUT, "Returns a key's policy as a JSON string."),
    _kms("ListKeyPolicies", _READ, _ANY, _TIMEOUT, "Lists a key's policy names. The only one is `default`."),
    _kms("GetKeyRotationStatus", _READ, _ANY, _TIMEOUT, "Returns a key's automatic rotation settings."),
    _kms("ListKeyRotations", _READ, _ANY, _INTERNAL, "Lists a key's rotations (paginated)."),
    _kms("GetKeyLastUsage", _READ, _ANY, _TIMEOUT, "Returns the time, operation and event id of a key's last use."),
    _kms("CreateKey", _WRITE, None, _TIMEOUT, "Creates a KMS key. On return, every node of the region can use it."),
    _kms("EnableKey", _WRITE, _SWITCHABLE, _TIMEOUT, "Enables a disabled key."),
    _kms("DisableKey", _WRITE, _SWITCHABLE, _TIMEOUT, "Disables a key. On return, no node of the region uses it."),
    _kms(
        "ScheduleKeyDeletion",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Makes a key unusable immediately, and deletes it after 7 to 30 days (default 30).",
    ),
    _kms("CancelKeyDeletion", _WRITE, _PENDING, _TIMEOUT, "Cancels a key's deletion, and leaves the key disabled."),
    _kms(
        "UpdateKeyDescription",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Changes a key's description. An empty string removes it.",
    ),
    _kms("PutKeyPolicy", _WRITE, _ANY, _TIMEOUT, "Replaces a key's policy."),
    _kms("TagResource", _WRITE, _NOT_PENDING, _INTERNAL, "Adds tags to a key, or overwrites their values."),
    _kms("UntagResource", _WRITE, _NOT_PENDING, _INTERNAL, "Removes the tags with the given tag keys."),
    _kms(
        "CreateAlias", _WRITE, _NOT_PENDING, _TIMEOUT, "Creates an alias, `alias/…`, unique in the account and region."
    ),
    # The key states apply to the alias's new target. The old target may be in any state.
    _kms("UpdateAlias", _WRITE, _NOT_PENDING, _TIMEOUT, "Points an alias at another key.", clearances=2),
    _kms("DeleteAlias", _WRITE, _ANY, _TIMEOUT, "Deletes an alias, but not its key."),
    _kms(
        "EnableKeyRotation",
        _WRITE,
        _ENABLED,
        _TIMEOUT,
        "Rotates a key automatically every `rotation_period_in_days` (default 365).",
    ),
    _kms(
        "DisableKeyRotation",
        _WRITE,
        _ENABLED,
        _TIMEOUT,
        "Stops automatic rotation. Existing ciphertexts still decrypt.",
    ),
    _kms("RotateKeyOnDemand", _WRITE, _ENABLED, _TIMEOUT, "Rotates a key now. Existing ciphertexts still decrypt."),
    _kms(
        "GetParametersForImport",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Returns a public key for wrapping key material, and an import token. Valid at any node for 24 hours.",
    ),
    _kms(
        "ImportKeyMaterial",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Imports new key material into a key with origin EXTERNAL, or reimports material that it has had.",
    ),
    _kms(
        "DeleteImportedKeyMaterial",
        _WRITE,
        _ANY,
        _TIMEOUT,
        "Deletes imported key material immediately. On return, no node of the region uses it.",
    ),
    _kms("ReplicateKey", _WRITE, _ENABLED, _INTERNAL, "Creates a replica of a multi-Region key in a linked region."),
    _kms("UpdatePrimaryRegion", _WRITE, _ENABLED, _INTERNAL, "Makes a replica the primary of a multi-Region key."),
    _kms(
        "CreateGrant",
        _WRITE,
        KeyStates.SWITCHED_ON,
        _TIMEOUT,
        "Grants a principal operations on a key. On return, the grant works at every node, without its token.",
    ),
    _kms("ListGrants", _READ, _ANY, _TIMEOUT, "Lists a key's grants (paginated), optionally by id or grantee."),
    _kms("ListRetirableGrants", _READ, None, _TIMEOUT, "Lists the grants that a principal may retire (paginated)."),
    _kms("RetireGrant", _WRITE, _ANY, _TIMEOUT, "Deletes a grant, as its retiring principal, grantee or issuer."),
    _kms("RevokeGrant", _WRITE, _ANY, _TIMEOUT, "Deletes a grant. On return, no node of the region honours it."),
    _kms(
        "CreateCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Creates a custom key store on one of the account's HSM clusters. It starts disconnected.",
    ),
    _kms("DescribeCustomKeyStores", _READ, None, _INTERNAL, "Describes the account's custom key stores, or one."),
    _kms(
        "UpdateCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Changes a custom key store's name, or the `kmsuser` password that the region logs in with.",
    ),
    _kms("DeleteCustomKeyStore", _WRITE, None, _INTERNAL, "Deletes an empty custom key store, but not its HSMs."),
    _kms(
        "ConnectCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Starts connecting a custom key store. Poll `describe_custom_key_stores` for the result.",
    ),
    _kms(
        "DisconnectCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Disconnects a custom key store. On return, no node of the region uses its HSMs.",
    ),
    _hsm("RegisterHsmCluster", _WRITE, "Registers an HSM cluster for the account, or updates its members."),
    _hsm("DeregisterHsmCluster", _WRITE, "Deregisters an HSM cluster that no custom key store uses."),
    _hsm("ListHsmClusters", _READ, "Lists the account's HSM clusters."),
    _analysis("GetKeyAccess", "Lists who can use a key, with the deciding statements and grants (paginated)."),
    _analysis("PreviewKeyPolicy", "Reports who would gain or lose access under a new key policy (paginated)."),
    _SIMULATE_ACCESS,
    _LIST_NODES,
    *_TRAIL_READS,
    _operators("NodeStatus", "Returns one node's view of itself and the region. `client.at(node)` selects the node."),
    _operators("IssueJoinToken", "Issues a single-use token that lets one node join within an hour."),
    _operators("RevokeJoinToken", "Revokes a join token that no node has used."),
    _operators("RemoveNode", "Starts removing a node. Poll `node_status` to see when it has left."),
    _operators("TransferLeadership", "Transfers leadership to the given voter, or to one that the leader chooses."),
    _operators("DeliverAuditRecords", "Delivers one node's audit spool now. `client.at(node)` selects the node."),
    _operators("CreateAccessKey", "Creates an access key for an account. Its secret is shown only once."),
    _operators("CreateScopedAccessKey", "Creates an operator's access key with the scope `read` or `backup`."),
    _operators("DeactivateAccessKey", "Permanently deactivates an access key. On return, no node accepts it."),
    _operators("ListAccessKeys", "Lists the region's access keys, without their secrets (paginated)."),
    _operators("DescribeAccount", "Returns an account's usage of keys and bytes, and its quota."),
    _operators("SetAccountQuota", "Changes an account's quota of keys, aliases and bytes."),
    _operators("ListAuditHeads", "Lists each account's newest audit digest, for an external witness (paginated)."),
    _operators("ConfirmTime", "Confirms that the region's time is right after a clock jump. Deletions resume."),
    _operators("CreateBackup", "Creates an encrypted backup on one node. Download it with `read_backup`."),
    _operators("ReadBackup", "Returns part of a backup. Call it on the node that created it, with `client.at(node)`."),
    _operators("RecordBackup", "Records that a backup was stored and verified, for `status` and metrics."),
    _operators("SetRecoveryKey", "Sets the recovery key, to which backups are encrypted."),
    _operators("DescribeRestore", "Returns the times of an unconfirmed restore and of its backup."),
    _operators("ReplayRevocation", "Repeats a revocation in any account, until a restore is confirmed."),
    _operators("ConfirmRestore", "Confirms a restore. Older access keys work again, and deletions resume a day later."),
    _operators("PromoteReplica", "Makes a replica the primary of a multi-Region key whose primary's region is lost."),
    _operators("DropReplica", "Removes a lost region from a multi-Region key, without that region's agreement."),
    _operators("ListRelatedKeys", "Lists the multi-Region keys that have a related key in a region (paginated)."),
    _operators("RotateDomainKey", "Starts generating a new domain key and re-encrypting all secrets under it."),
    _operators("RenewAuthorities", "Starts extending the region's two CA certificates, or replacing their keys."),
    _operators("DescribeRotation", "Describes the region's domain keys and CAs, and any rotation in progress."),
    _operators("RegisterIssuer", "Registers an issuer whose identity tokens may assume roles, or replaces its keys."),
    _operators("DeregisterIssuer", "Removes an issuer of identity tokens, and revokes its tokens' sessions."),
    _operators("RegisterService", "Registers a service, to which accounts can then grant access."),
    _operators("ListServices", "Lists the region's services (paginated)."),
    _operators("AddAccountToOrganisation", "Adds an account to an organisation, for `aws:PrincipalOrgID`."),
    _operators("RemoveAccountFromOrganisation", "Removes an account from its organisation."),
    _operators("ListOrganisationAccounts", "Lists the accounts that are in organisations (paginated)."),
    _operators("ListIssuers", "Lists the issuers of identity tokens, with their keys' fingerprints (paginated)."),
    _operators("OfferRegionLink", "Creates this region's side of a link, and returns the offer for the other region."),
    _operators("AcceptRegionLink", "Accepts another region's offer of a link, if it has the given fingerprint."),
    _operators("UpdateRegionLink", "Changes a link's accounts, or the addresses of the other region."),
    _operators("RemoveRegionLink", "Removes a link and destroys its keys. The other region keeps its replicas."),
    _operators("ConfirmRegionLink", "Resumes a link that is held after a restore or recovery."),
    _operators("ListRegionLinks", "Lists the links to other regions, with their state and lag."),
)

OPERATIONS: Final = {operation.name: operation for operation in (*_CATALOGUE, *IDENTITY_OPERATIONS)}
"""Every operation that is served, by name."""

_ENABLED_KEY: Final = KeyState.ENABLED  # Looking up an enum member takes ten times as long as a global name.

_REFUSALS: Final[dict[tuple[KeyStates, KeyState], tuple[type[KmsError], str]]] = {
    (KeyStates.NOT_PENDING, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.ENABLED, KeyState.DISABLED): (DisabledException, "is disabled."),
    (KeyStates.ENABLED, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.SWITCHED_ON, KeyState.DISABLED): (DisabledException, "is disabled."),
    (KeyStates.SWITCHED_ON, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.PENDING, KeyState.ENABLED): (KMSInvalidStateException, "is not pending deletion."),
    (KeyStates.PENDING, KeyState.DISABLED): (KMSInvalidStateException, "is not pending deletion."),
    (KeyStates.SWITCHABLE, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.SWITCHABLE, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is pending import."),
    (KeyStates.ENABLED, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is pending import."),
    (KeyStates.SWITCHED_ON, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is pending import."),
    (KeyStates.PENDING, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is not pending deletion."),
    (KeyStates.ENABLED, KeyState.UNAVAILABLE): (KMSInvalidStateException, "is unavailable."),
    (KeyStates.PENDING, KeyState.UNAVAILABLE): (KMSInvalidStateException, "is not pending deletion."),
}

_REFUSALS.update(
    {
        (states, KeyState.PENDING_REPLICA_DELETION): (KMSInvalidStateException, "is pending replica deletion.")
        for states, state in _REFUSALS
        if state is KeyState.PENDING_DELETION
    }
    | {
        (states, KeyState.CREATING): (KMSInvalidStateException, "is creating.")
        for states in (KeyStates.ENABLED, KeyStates.SWITCHED_ON, KeyStates.SWITCHABLE)
    }
    | {
        (KeyStates.SWITCHABLE, KeyState.UPDATING): (KMSInvalidStateException, "is updating."),
        (KeyStates.PENDING, KeyState.CREATING): (KMSInvalidStateException, "is not pending deletion."),
        (KeyStates.PENDING, KeyState.UPDATING): (KMSInvalidStateException, "is not pending deletion."),
    }
)
_ALSO_REFUSED: Final = {
    KeyState.CREATING: ("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial"),
    KeyState.UPDATING: (
        "ScheduleKeyDeletion",
        "ReplicateKey",
        "UpdatePrimaryRegion",
        "GetParametersForImport",
        "DeleteImportedKeyMaterial",
    ),
}
"""The operations that a transient state refuses, although it allows others with the same `KeyStates`."""

_ROTATING: Final = ("EnableKeyRotation", "DisableKeyRotation", "RotateKeyOnDemand")
_ORIGINS: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("EnableKeyRotation", "DisableKeyRotation"), (AWS_KMS,)),
    **dict.fromkeys(("RotateKeyOnDemand", "GetKeyRotationStatus", "ListKeyRotations"), (AWS_KMS, EXTERNAL)),
    **dict.fromkeys(("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial"), (EXTERNAL,)),
}
"""The operations that are restricted to keys of certain origins."""


def check_key(
    operation: Operation, key: KeyRecord, arn: str, state: StateReader, *, version: int = KNOWN.newest
) -> None:
    """Raises UnsupportedOperationException, DisabledException or KMSInvalidStateException unless `operation` may act on
    `key` now."""
    if operation.name == "RotateKeyOnDemand" and version >= 3 and not key.custom_key_store_id:
        check_key_state(operation, state_of(state, key), arn)  # Here AWS reports the state before the spec and origin.
    origins = (AWS_KMS,) if operation.name == "RotateKeyOnDemand" and version < 3 else _ORIGINS.get(operation.name)
    if origins is not None and key.origin not in origins:
        raise UnsupportedOperationException(f"{arn} origin is {key.origin} which is not valid for this operation.")
    if operation.name in _ROTATING and key.spec != SYMMETRIC_DEFAULT:
        raise UnsupportedOperationException(f"{arn} key spec is {key.spec} which is not valid for this operation.")
    check_key_state(operation, state_of(state, key), arn)


def check_key_state(operation: Operation, state: KeyState, arn: str) -> None:
    """Raises DisabledException or KMSInvalidStateException unless `operation` may act on a key in `state`."""
    if state is _ENABLED_KEY and operation.key_states is _ENABLED:  # The hot path: most keys are enabled.
        return
    if operation.key_states is None:
        raise InvariantBroken(f"{operation.name} acts on no key")
    refusal = _REFUSALS.get((operation.key_states, state))
    if refusal is not None:
        error, text = refusal
        raise error(f"{arn} {text}")
    if operation.name in _ALSO_REFUSED.get(state, ()):
        raise KMSInvalidStateException(f"{arn} is {state.lower()}.")
