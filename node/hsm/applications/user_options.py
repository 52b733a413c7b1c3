"""Per-user options (`UserOption`) with which the officer allows mechanisms that are off by default."""

from collections.abc import Sequence

from keycluster.cluster.wire.hsm_allowed_mechanisms import allowed_mechanisms, possible_mechanisms
from keycluster.cluster.wire.hsm_applications import UserOption
from keycluster.cluster.wire.hsm_facts import FactKind, UserOptionFact
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKM
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.state.record_store import RecordStore
from keycluster.node.hsm.state.restriction_records import Permission


def option_record_name(user: str, option: UserOption) -> bytes:
    return f"{user}/{option}".encode()


def has_option(store: RecordStore, account: Account, option: UserOption) -> bool:
    record = store.get(FactKind.USER_OPTION, option_record_name(account.name, option))
    if record is None or Permission(record.kind, record.name, account.generation).is_restricted(store):  # Rule H1.
        return False
    return content_of(record, UserOptionFact) == UserOptionFact(account.generation, True)


def new_key_mechanisms(
    store: RecordStore, owner: Account, key_type: KeyType, usage: int, listed: Sequence[int]
) -> tuple[tuple[int, ...], bool]:
    """Determines a new key's mechanisms, given its owner's per-user options, such as `all-aes-modes`.

    Returns the allowed mechanisms, and whether the key may decrypt with RSA PKCS #1 v1.5 padding. Both are fixed when
    the key is created, so enabling an option later doesn't affect existing keys.
    """
    if key_type.is_aes and not listed and has_option(store, owner, UserOption.ALL_AES_MODES):
        listed = possible_mechanisms(key_type)
    could_decrypt = (
        key_type.is_rsa and Usage.DECRYPT in Usage(usage) and CKM.RSA_PKCS in allowed_mechanisms(key_type, listed)
    )
    return tuple(listed), could_decrypt and has_option(store, owner, UserOption.RSA_PKCS1_DECRYPT)
