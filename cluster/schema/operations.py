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
    "ReplicateKey": ("key_id", "replica_region"),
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
    "Says whether a user, role or account may do something, and which statement or grant decides.",
    "iam:SimulatePrincipalPolicy",  # AWS's action for policy simulation.
    recorded=("principal", "action_name", "resource", "encryption_context"),
    service=Service.KEYCLUSTER,
    hides_its_time=True,
)

_LIST_NODES: Final = Operation(
    "ListNodes",
    Plane.READ,
    None,
    KMSInternalException,
    "Lists the region's nodes with their addresses. `KeyClient` asks by itself.",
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
        "Encrypts up to 4,096 bytes under a KMS key. The blob names its key, so `decrypt` needs only the blob.",
    ),
    _kms(
        "Decrypt",
        _DATA,
        _ENABLED,
        _KEY,
        "Returns the plaintext of a blob. With `key_id`, a blob under another key is an IncorrectKeyException.",
    ),
    _kms(
        "ReEncrypt",
        _DATA,
        _ENABLED,
        _KEY,
        "Moves a blob under another key or context. The plaintext never leaves the node.",
        action="kms:ReEncryptFrom",
        destination_action="kms:ReEncryptTo",
        clearances=2,
    ),
    _kms(
        "GenerateDataKey",
        _DATA,
        _ENABLED,
        _KEY,
        "Makes a data key, returned in the clear and encrypted. Give `key_spec` or `number_of_bytes`.",
    ),
    _kms(
        "GenerateDataKeyWithoutPlaintext",
        _DATA,
        _ENABLED,
        _KEY,
        "Makes a data key and returns it encrypted only, to be decrypted where it is used.",
    ),
    _kms(
        "GenerateDataKeyPair",
        _DATA,
        _ENABLED,
        _KEY,
        "Makes a key pair. The private key is returned in the clear and encrypted.",
    ),
    _kms(
        "GenerateDataKeyPairWithoutPlaintext",
        _DATA,
        _ENABLED,
        _KEY,
        "Makes a key pair. The private key is returned encrypted only.",
    ),
    _kms("GetPublicKey", _DATA, _ENABLED, _KEY, "Returns a key pair's public key, as SubjectPublicKeyInfo in DER."),
    _kms("Sign", _DATA, _ENABLED, _KEY, "Signs up to 4,096 bytes, or the digest of a message of any length."),
    _kms("Verify", _DATA, _ENABLED, _KEY, "Checks a signature. A wrong one is a KMSInvalidSignatureException."),
    _kms("GenerateMac", _DATA, _ENABLED, _KEY, "Returns the HMAC of up to 4,096 bytes."),
    _kms("VerifyMac", _DATA, _ENABLED, _KEY, "Checks an HMAC. A wrong one is a KMSInvalidMacException."),
    _kms("DeriveSharedSecret", _DATA, _ENABLED, _KEY, "Returns the secret that ECDH gives with a peer's public key."),
    _kms("Encapsulate", _DATA, _ENABLED, _KEY, "Makes a shared secret and its ciphertext, by ML-KEM."),
    _kms(
        "Decapsulate",
        _DATA,
        _ENABLED,
        _KEY,
        "Returns a ciphertext's shared secret. An altered one gives another secret, not an error.",
    ),
    _kms("GenerateRandom", _DATA, None, _TIMEOUT, "Returns up to 1,024 random bytes."),
    _kms("DescribeKey", _READ, _ANY, _TIMEOUT, "Describes a key, named by id, ARN, alias or alias ARN.", aliases=True),
    _kms("ListKeys", _READ, None, _TIMEOUT, "Lists the account's keys by pages."),
    _kms("ListAliases", _READ, _ANY, _TIMEOUT, "Lists the account's aliases, or one key's, by pages."),
    _kms("ListResourceTags", _READ, _ANY, _INTERNAL, "Lists a key's tags by pages."),
    _kms("GetKeyPolicy", _READ, _ANY, _TIMEOUT, "Returns a key's policy, as JSON text."),
    _kms("ListKeyPolicies", _READ, _ANY, _TIMEOUT, "Lists the names of a key's policies: only ever `default`."),
    _kms("GetKeyRotationStatus", _READ, _ANY, _TIMEOUT, "Says whether and when a key is rotated."),
    _kms("ListKeyRotations", _READ, _ANY, _INTERNAL, "Lists a key's rotations by pages."),
    _kms("GetKeyLastUsage", _READ, _ANY, _TIMEOUT, "Says when and for what a key was last used, and in which event."),
    _kms("CreateKey", _WRITE, None, _TIMEOUT, "Makes a KMS key. On return, every node of the region can use it."),
    _kms("EnableKey", _WRITE, _SWITCHABLE, _TIMEOUT, "Lets a disabled key be used again."),
    _kms("DisableKey", _WRITE, _SWITCHABLE, _TIMEOUT, "Disables a key. On return, no node of the region uses it."),
    _kms(
        "ScheduleKeyDeletion",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Makes a key unusable now and destroys it after 7 to 30 days (30 if not given).",
    ),
    _kms("CancelKeyDeletion", _WRITE, _PENDING, _TIMEOUT, "Cancels a key's deletion. The key is disabled afterwards."),
    _kms(
        "UpdateKeyDescription", _WRITE, _NOT_PENDING, _TIMEOUT, "Changes a key's description. An empty one removes it."
    ),
    _kms("PutKeyPolicy", _WRITE, _ANY, _TIMEOUT, "Replaces a key's policy."),
    _kms("TagResource", _WRITE, _NOT_PENDING, _INTERNAL, "Sets tags. A tag whose key is there already is replaced."),
    _kms("UntagResource", _WRITE, _NOT_PENDING, _INTERNAL, "Removes tags, named by their keys."),
    _kms("CreateAlias", _WRITE, _NOT_PENDING, _TIMEOUT, "Gives a key a name, `alias/…`, unique in account and region."),
    # The key states apply to the alias's new target. The old target may be in any state.
    _kms("UpdateAlias", _WRITE, _NOT_PENDING, _TIMEOUT, "Makes an alias name another key.", clearances=2),
    _kms("DeleteAlias", _WRITE, _ANY, _TIMEOUT, "Deletes an alias. Its key stays."),
    _kms(
        "EnableKeyRotation",
        _WRITE,
        _ENABLED,
        _TIMEOUT,
        "Rotates a key every `rotation_period_in_days` (365 if not given).",
    ),
    _kms("DisableKeyRotation", _WRITE, _ENABLED, _TIMEOUT, "Ends automatic rotation. Old blobs go on decrypting."),
    _kms("RotateKeyOnDemand", _WRITE, _ENABLED, _TIMEOUT, "Rotates a key now. Old blobs go on decrypting."),
    _kms(
        "GetParametersForImport",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Returns a public key to wrap key material with, and a token. Any node takes them for 24 hours.",
    ),
    _kms(
        "ImportKeyMaterial",
        _WRITE,
        _NOT_PENDING,
        _TIMEOUT,
        "Gives a key of origin EXTERNAL its material: for the first time, or the same again.",
    ),
    _kms(
        "DeleteImportedKeyMaterial",
        _WRITE,
        _ANY,
        _TIMEOUT,
        "Deletes imported material at once. On return, no node of the region uses it.",
    ),
    # These two never change anything here, so they are handled as reads.
    _kms("ReplicateKey", _READ, _ENABLED, _INTERNAL, "Is refused: there are no multi-Region keys."),
    _kms("UpdatePrimaryRegion", _READ, _ENABLED, _INTERNAL, "Is refused: there are no multi-Region keys."),
    _kms(
        "CreateGrant",
        _WRITE,
        KeyStates.SWITCHED_ON,
        _TIMEOUT,
        "Allows a principal operations on a key. On return, the grant works at every node, without its token.",
    ),
    _kms("ListGrants", _READ, _ANY, _TIMEOUT, "Lists a key's grants by pages: all, one, or one principal's."),
    _kms("ListRetirableGrants", _READ, None, _TIMEOUT, "Lists by pages the grants that a principal may retire."),
    _kms("RetireGrant", _WRITE, _ANY, _TIMEOUT, "Deletes a grant that is no longer needed. The grant says who may."),
    _kms("RevokeGrant", _WRITE, _ANY, _TIMEOUT, "Deletes a grant. On return, no node of the region lets it count."),
    _kms(
        "CreateCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Makes a custom key store on an HSM cluster that the account has registered. Connect it next.",
    ),
    _kms("DescribeCustomKeyStores", _READ, None, _INTERNAL, "Describes the account's custom key stores, or one."),
    _kms(
        "UpdateCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Changes a custom key store's name, or the password of `kmsuser` that the region has to know.",
    ),
    _kms("DeleteCustomKeyStore", _WRITE, None, _INTERNAL, "Deletes a custom key store without keys. Its HSMs stay."),
    _kms(
        "ConnectCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Begins to connect a custom key store. `describe_custom_key_stores` shows how that ends.",
    ),
    _kms(
        "DisconnectCustomKeyStore",
        _WRITE,
        None,
        _INTERNAL,
        "Disconnects a custom key store. On return, no node of the region uses its HSMs.",
    ),
    _hsm("RegisterHsmCluster", _WRITE, "Registers an HSM cluster for the account, or its members of today."),
    _hsm("DeregisterHsmCluster", _WRITE, "Forgets an HSM cluster that no custom key store uses."),
    _hsm("ListHsmClusters", _READ, "Lists the account's HSM clusters."),
    _SIMULATE_ACCESS,
    _LIST_NODES,
    _operators("NodeStatus", "Says how one node sees itself and the region. `client.at(node)` chooses the node."),
    _operators("IssueJoinToken", "Issues a token by which one node may join, once, within the hour."),
    _operators("RevokeJoinToken", "Revokes a join token that no node has used."),
    _operators("RemoveNode", "Begins a node's removal. `node_status` shows when it is out."),
    _operators("TransferLeadership", "Has the leader hand over, to the given voter or to one of its choice."),
    _operators("DeliverAuditRecords", "Has one node deliver its audit spool now. `client.at(node)` chooses the node."),
    _operators("CreateAccessKey", "Makes an access key for an account. Its secret is shown once."),
    _operators("CreateScopedAccessKey", "Creates an operator's access key with the scope `read` or `backup`."),
    _operators("DeactivateAccessKey", "Withdraws an access key. On return, no node accepts it."),
    _operators("ListAccessKeys", "Lists the region's access keys by pages, without their secrets."),
    _operators("DescribeAccount", "Says how many keys and bytes an account has, and its quota."),
    _operators("SetAccountQuota", "Changes an account's quota of keys, aliases and bytes."),
    _operators("ListAuditHeads", "Lists the newest digest of each account's audit trail by pages, for a witness."),
    _operators("ConfirmTime", "Confirms that the region's time is right, after it leapt: deletions go on."),
    _operators("CreateBackup", "Has a node copy the region's state. `read_backup` fetches the copy, encrypted."),
    _operators("ReadBackup", "Returns a part of a backup from the node that made it, as `client.at(node)`."),
    _operators("RecordBackup", "Records that a backup was stored and verified, for `status` and metrics."),
    _operators("SetRecoveryKey", "Sets the key that backups are encrypted to."),
    _operators("DescribeRestore", "Returns the times of an unconfirmed restore and of its backup."),
    _operators("ReplayRevocation", "Repeats a revocation in any account, until a restore is confirmed."),
    _operators("ConfirmRestore", "Lets access keys from before a restore work again, and deletions go on a day later."),
    _operators("RotateDomainKey", "Has the region make a new domain key, and seal all its secrets under it."),
    _operators("RenewAuthorities", "Has the region extend its two certificate authorities, or give them new keys."),
    _operators("DescribeRotation", "Describes the region's domain keys and authorities, and what is left to do."),
    _operators("RegisterIssuer", "Lets an issuer's identity tokens take roles that trust them, or replaces its keys."),
    _operators("DeregisterIssuer", "Removes an issuer of identity tokens, and revokes its tokens' sessions."),
    _operators("RegisterService", "Registers a service, which accounts may then let in."),
    _operators("ListServices", "Lists the services of the region by pages."),
    _operators("ListIssuers", "Lists the issuers of identity tokens by pages, with the ids of their keys."),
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

_ROTATING: Final = ("EnableKeyRotation", "DisableKeyRotation", "RotateKeyOnDemand")
_ORIGINS: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys((*_ROTATING, "GetKeyRotationStatus"), (AWS_KMS,)),
    "ListKeyRotations": (AWS_KMS, EXTERNAL),
    **dict.fromkeys(("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial"), (EXTERNAL,)),
}
"""The operations that are restricted to keys of certain origins, regardless of key state."""


def check_key(operation: Operation, key: KeyRecord, arn: str, state: StateReader) -> None:
    """Raises UnsupportedOperationException, DisabledException or KMSInvalidStateException unless `operation` may act on
    `key` now."""
    if operation.name in _ORIGINS and key.origin not in _ORIGINS[operation.name]:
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
