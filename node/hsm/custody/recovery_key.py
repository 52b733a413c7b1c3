"""The recovery key: the RSA key pair that protects an HSM cluster's masking keys in backups.

The RSA private key is stored only in encrypted form. Decrypting it requires a secret that is split into shares, which
custodians hold (`identity/recovery_key.py`). The CA's private key is stored in the same encrypted form, so a restore
needs only a backup and enough shares.
"""

import hmac
from dataclasses import dataclass, field
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_private_key,
)

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.wire.hsm_custody import RECORD_NAME, RecoveryKeyFact
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.node.common.hsm_protocol.facts import RecordRefused, content_of
from keycluster.node.common.identity.pki import Authority, AuthorityName
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey, RecoveryKey
from keycluster.node.hsm.state.certificates import Lookup
from keycluster.node.hsm.tenant import Tenant
from keycluster.node.hsm.token.recovery import RECOVERY_KEY_EXPONENT, RECOVERY_KEY_TYPE

LABEL: Final = b"keycluster/hsm/recovery-key/1"
NO_RECOVERY_KEY: Final = "the cluster has no recovery key: `keycluster hsm backup new-key` creates one"
BACKUP_RECORDS: Final = b"backup/"
"""The prefix of the names of the `OBJECT` records about backups. A restore leaves them out."""
LAST_BACKUP: Final = BACKUP_RECORDS + b"last"
"""The name of the `OBJECT` record that holds the last backup's id. Its version is the time in seconds."""


@dataclass(frozen=True, slots=True)
class RecoveredSecrets:
    """The private keys that a restore needs, after decryption with the custodians' M-of-N secret shares."""

    rsa_private_key: rsa.RSAPrivateKey = field(repr=False)
    tenant: Tenant


def stored_recovery_key(lookup: Lookup) -> RecoveryKeyFact | None:
    fact = lookup(FactKind.RECOVERY_KEY, RECORD_NAME)
    return None if fact is None else content_of(fact, RecoveryKeyFact)


def stored_recovery_key_id(lookup: Lookup) -> str:
    key = stored_recovery_key(lookup)
    return "" if key is None else recovery_key_id(key.file_public_key)


def last_backup_s(lookup: Lookup) -> int | None:
    """Returns when any HSM node last finished sending a backup, in seconds since 1970, or None if none is recorded."""
    fact = lookup(FactKind.OBJECT, LAST_BACKUP)
    return None if fact is None else fact.version


def generate_recovery_key(
    tenant: Tenant, shared: RecoveryKey, *, threshold: int, shares: int, entropy: Entropy
) -> RecoveryKeyFact:
    """Generates the RSA key pair that protects backups, and returns the record to store. It can take a second.

    The record contains the RSA private key and the CA's private key, both encrypted to the key `shared`. Custodians
    hold that key as `shares` secret shares, and any `threshold` shares can reconstruct it.
    """
    key = rsa.generate_private_key(RECOVERY_KEY_EXPONENT, RECOVERY_KEY_TYPE.bits)
    public_key = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    secrets = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()), tenant.authority.private_key
    sealed = entropy.wrap(msgspec.msgpack.encode(secrets), to=shared.public_key, info=LABEL)
    record = RecoveryKeyFact(public_key, shared.public_key, sealed, b"", threshold, shares)
    return msgspec.structs.replace(record, tag=_tag(record, shared.authentication_key, tenant.cluster_id, tenant.ca))


def open_recovery_key(
    record: RecoveryKeyFact, shared: OpenRecoveryKey, *, cluster_id: str, ca: bytes, entropy: Entropy
) -> RecoveredSecrets:
    """Decrypts the private keys that a restore needs: the RSA key that opens backups, and the HSM cluster's CA key.

    `shared` is the key that was reconstructed from the custodians' secret shares. Raises `RecordRefused` unless those
    shares were created for this cluster and CA.
    """
    try:
        if hmac.compare_digest(record.tag, _tag(record, shared.authentication_key, cluster_id, ca)):
            content = entropy.unwrap(record.sealed, key_pair=shared.key_pair, info=LABEL)
            rsa_key, ca_key = msgspec.msgpack.decode(content, type=tuple[bytes, bytes])
            loaded = load_der_private_key(rsa_key, None, unsafe_skip_rsa_key_validation=True)  # The tag vouches for it.
            assert isinstance(loaded, rsa.RSAPrivateKey)
            return RecoveredSecrets(loaded, Tenant(cluster_id, Authority(AuthorityName.PEER, ca, ca_key)))
    except WrapError, msgspec.MsgspecError:
        pass
    raise RecordRefused("its recovery key wasn't created with these shares")


def _tag(record: RecoveryKeyFact, key: bytes, cluster_id: str, ca: bytes) -> bytes:
    untagged = msgspec.structs.replace(record, tag=b"")
    return hmac.digest(key, msgspec.msgpack.encode((LABEL, cluster_id, ca, untagged)), "sha256")
