"""Maps the PKCS #11 mechanisms in a key's CKA_ALLOWED_MECHANISMS to the HSM operations that they permit.

The client's PKCS #11 library hashes and pads the input, so an HSM node sees only the raw operation, not the mechanism.
For a mechanism that hashes, the node checks that the input is a digest of that hash function. It can't tell CKM_AES_CBC
from CKM_AES_CBC_PAD, which can emulate each other.
"""

from collections.abc import Sequence
from functools import cache
from typing import Final, NamedTuple

from keycluster.cluster.wire.hsm_mechanisms import (
    DIGEST_INFO_PREFIXES,
    HASH_BYTES,
    Hash,
    KeyType,
    Mechanism,
    Operation,
    mechanisms_of,
)
from keycluster.cluster.wire.pkcs11 import CKM


class KeyMechanism(NamedTuple):
    operations: tuple[Mechanism, ...]
    hash: Hash | None = None


_CBC: Final = KeyMechanism((Mechanism.AES_CBC_ENCRYPT, Mechanism.AES_CBC_DECRYPT))
KEY_MECHANISMS: Final[dict[int, KeyMechanism]] = {
    CKM.RSA_PKCS: KeyMechanism((Mechanism.RSA_PKCS1, Mechanism.RSA_PKCS1_DECRYPT)),
    **{CKM[f"{each.name}_RSA_PKCS"]: KeyMechanism((Mechanism.RSA_PKCS1,), each) for each in Hash},
    CKM.RSA_PKCS_PSS: KeyMechanism((Mechanism.RSA_PSS,)),
    **{CKM[f"{each.name}_RSA_PKCS_PSS"]: KeyMechanism((Mechanism.RSA_PSS,), each) for each in Hash},
    CKM.RSA_PKCS_OAEP: KeyMechanism((Mechanism.RSA_OAEP,)),
    CKM.ECDSA: KeyMechanism((Mechanism.ECDSA,)),
    **{CKM[f"ECDSA_{each.name}"]: KeyMechanism((Mechanism.ECDSA,), each) for each in Hash},
    CKM.ECDH1_DERIVE: KeyMechanism((Mechanism.ECDH,)),
    CKM.AES_GCM: KeyMechanism((Mechanism.AES_GCM_ENCRYPT, Mechanism.AES_GCM_DECRYPT)),
    CKM.AES_CBC: _CBC,
    CKM.AES_CBC_PAD: _CBC,
    CKM.AES_CTR: KeyMechanism((Mechanism.AES_CTR_ENCRYPT, Mechanism.AES_CTR_DECRYPT)),
    **{
        CKM["SHA_1_HMAC" if each is Hash.SHA1 else f"{each.name}_HMAC"]: KeyMechanism(
            (Mechanism.HMAC_SIGN, Mechanism.HMAC_VERIFY), each
        )
        for each in Hash
    },
}


@cache
def possible_mechanisms(key_type: KeyType) -> tuple[int, ...]:
    return tuple(
        int(number) for number, each in KEY_MECHANISMS.items() if each.operations[0] in mechanisms_of(key_type)
    )


def allowed_mechanisms(key_type: KeyType, listed: Sequence[int]) -> Sequence[int]:
    """Returns the PKCS #11 mechanisms that a key allows: those `listed`, or else the default for its type.

    By default an AES key allows only GCM. A caller who could use the same key with CBC or CTR could forge GCM
    ciphertexts.
    """
    return listed or ((int(CKM.AES_GCM),) if key_type.is_aes else possible_mechanisms(key_type))


def is_allowed(key_type: KeyType, listed: Sequence[int], operation: Operation) -> bool:
    """Whether a key's allowed PKCS #11 mechanisms (`listed`) permit an operation.

    The caller must already have checked that the operation is valid for the key's type.
    """
    if not listed and not key_type.is_aes:
        return True
    known = filter(None, map(KEY_MECHANISMS.get, allowed_mechanisms(key_type, listed)))
    return any(operation.mechanism in each.operations and _has_hash(operation, each.hash) for each in known)


def mechanism_name(number: int) -> str:
    return next((f"CKM_{each.name}" for each in CKM if each == number), hex(number))


def _has_hash(operation: Operation, hash_: Hash | None) -> bool:
    if hash_ is None:
        return True
    if operation.mechanism is Mechanism.RSA_PKCS1:
        return operation.data[: -HASH_BYTES[hash_]] == DIGEST_INFO_PREFIXES[hash_]
    if operation.mechanism is Mechanism.ECDSA:
        return len(operation.data) == HASH_BYTES[hash_]
    return operation.hash is hash_
