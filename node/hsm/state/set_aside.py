"""Manages the updates that an HSM node has set aside after a rotation of the cluster's CA.

A node sets an update aside if it accepted the update under the old CA, and its peers don't have it. An attacker with
the old CA's key may have made that update. But it may also be a genuine, acknowledged write, whose only other copy was
on a node that has since been removed.

Keys that were set aside are therefore neither served nor destroyed until the officer decides. Other updates are undone,
and listed so that the officer can repeat them.

An attacker with the old masking keys may know the material of a key that was set aside. Keeping that material doesn't
displace newer material, because a key encrypts only with its newest version.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, MemberFact, ObjectFact
from keycluster.node.common.hsm_protocol.facts import (
    KMIP_KEY,
    KMIP_OBJECT,
    RecordRefused,
    check_record,
    content_of,
    has_key,
    is_kmip_object,
    is_session_tombstone,
    kept_key_record_name,
)
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.hsm.state.adoption import is_undone
from keycluster.node.hsm.state.certificates import Lookup
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.restriction_records import restricted_name

SET_ASIDE_TEXT: Final = "it has set aside updates from its absence: run `keycluster hsm rotate --resume`"
_UPDATES: Final = {
    FactKind.KEY_DELETED: "the deletion of key",
    FactKind.OBJECT_DELETED: "the deletion of application object",
    FactKind.OBJECT_ATTRIBUTES: "a change of application object",
    FactKind.KEY_SHARE: "a change of a share of application key",
    FactKind.USER: "a change or the deletion of the user",
    FactKind.CRYPTO_USER: "a change or the deletion of the crypto user",
    FactKind.USER_OPTION: "a change of the option",
    FactKind.REVOCATION: "the revocation of",
    FactKind.QUORUM: "a change of the quorum of the",
    FactKind.DEVICE_KEY: "the adoption of a device key by the",
}


def undecided_updates(state: ReplicatedState) -> list[str]:
    """Returns a report of the updates that this HSM node has set aside, one line for each.

    The report lists membership changes first, then new keys, then everything else. The officer must decide whether to
    keep the keys. The other updates have been rolled back, and their lines begin with "undone:".
    """

    def lookup(kind: FactKind, name: bytes) -> Fact | None:
        return state.store.set_aside.get((kind, name)) or state.store.get(kind, name)

    records = state.store.set_aside.values()
    keys = [describe_key(record, lookup) for record in records if is_new_key(record, state.store.get)]
    undone = [describe_update(record) for record in records if not is_new_key(record, state.store.get)]
    members = [_describe_membership(record, state) for record in _undone_member_records(state)]
    return [
        *(f"undone: {text}" for text in members),
        *dict.fromkeys(keys),
        *(f"undone: {text}" for text in undone if text),
    ]


def undone_removals(state: ReplicatedState) -> Iterator[NodeId]:
    """Yields the HSM nodes whose removal from the cluster was undone by the last CA rotation.

    A rotation installs a member list signed by the new CA. If the list was drawn up without knowledge of a removal, it
    brings the removed node back.
    """
    for record in _undone_member_records(state):
        keys = {OFFICER: public_key_of(state.chain.rotations[-1].retired_ca)}
        if content_of(record, MemberFact).is_removed and _is_signed(record, state, keys.get):
            yield NodeId(record.name.decode())


def unlisted_members(state: ReplicatedState) -> list[Fact]:
    """Returns the membership records of the HSM nodes that a CA rotation dropped from the cluster by omission.

    A rotation installs a list of members, signed by the new CA. These nodes joined under an earlier CA, but aren't on
    that list, not even as removed.
    """
    return [record for record in _undone_member_records(state) if state.store.get(record.kind, record.name) is None]


def _undone_member_records(state: ReplicatedState) -> list[Fact]:
    records = [record for record in state.store.set_aside.values() if record.kind is FactKind.MEMBER]
    return [record for record in records if is_undone(record, state.store.get(record.kind, record.name))]


async def settle_keys(state: ReplicatedState, *, keep: bool) -> None:
    """Keeps or destroys, as the officer has decided, the keys that this HSM node set aside after a CA rotation.

    Set-aside updates to existing keys and to users are discarded in either case.

    Call this only once the node has caught up with its peers. Raises `HsmRefusal` if a key can't be stored at the
    moment, or `TokenError`.
    """
    # Nodes that the rotation left off the member list may still be serving. Keep their membership records set aside, so
    # that `undecided_updates` goes on reporting them to the officer.
    unlisted = unlisted_members(state)
    settled = [name for name, record in state.store.set_aside.items() if record not in unlisted]
    if keep:
        keys = new_keys(state.store.set_aside.values(), state.store.get)
        result = await state.learn([_signed_again(record, state) for record in keys])
        if failures := result.refused + result.postponed:
            raise HsmRefusal(HsmCode.NOT_READY, f"a key that was set aside can't be kept: {failures[0]}")
    await state.objects.remove_unrecorded([name for kind, name in settled if kind is FactKind.APPLICATION_OBJECT])
    await state.forget_set_aside(settled)


def new_keys(records: Collection[Fact], lookup: Lookup) -> list[Fact]:
    """Selects the keys in `records` that `lookup` doesn't find in this HSM node's database, so they can be added.

    The result has the records of each key's material and attributes. It also has any records that restrict a selected
    KMIP key, for example by making it unextractable, so that no key is added without its restrictions.
    """
    keys = [record for record in records if is_new_key(record, lookup)]
    names = {record.name for record in keys}
    return [*(record for record in records if restricted_name(record, FactKind.OBJECT) in names), *keys]


def _signed_again(record: Fact, state: ReplicatedState) -> Fact:
    """Returns `record` with a signature that the cluster accepts: the original if it verifies, or else this node's.

    A signature stops verifying if the original signer is no longer listed as a member, or if a different node now has
    the signer's name.
    """
    if _is_signed(record, state, state.key_of):
        return record
    name = kept_key_record_name(record, state.me.node) if record.kind is FactKind.KEY else record.name
    return state.sign(record.kind, name, record.content, version=record.version)


def _is_signed(record: Fact, state: ReplicatedState, key_of: Callable[[str], bytes | None]) -> bool:
    try:
        check_record(record, cluster_id=state.me.cluster_id, key_of=key_of)
    except RecordRefused:
        return False
    return True


def is_new_key(record: Fact, lookup: Lookup) -> bool:
    """Whether `record` holds a key or a key's attributes, and `lookup` finds no version of that record.

    Attributes count because clients can't see a crypto user's key without them.
    """
    is_key = has_key(record) or record.kind is FactKind.OBJECT_ATTRIBUTES
    return is_key and lookup(record.kind, record.name) is None


def describe_key(record: Fact, lookup: Lookup) -> str:
    if record.kind is FactKind.KEY:
        name = record.name[:KEY_NAME_BYTES]
        return "the key that encrypts KMIP objects" if name == KMIP_KEY else f"key {name.hex()}"
    if record.kind is FactKind.OBJECT:
        return f"KMIP object {record.name.removeprefix(KMIP_OBJECT).decode(errors='replace')}"
    content, attributes = (
        lookup(kind, record.name) for kind in (FactKind.APPLICATION_OBJECT, FactKind.OBJECT_ATTRIBUTES)
    )
    label = "" if attributes is None else content_of(attributes, Attributes).label
    owner = "" if content is None else content_of(content, ObjectFact).owner
    return f"application object {record.name.hex()}, {label!r} of {owner!r}"


def _describe_membership(record: Fact, state: ReplicatedState) -> str:
    member, node = content_of(record, MemberFact), record.name.decode()
    if member.is_removed:
        return f"the removal of {node}: repeat it, and rotate again if that member has got the new masking keys"
    if (current := state.members().get(NodeId(node))) and current[1].identity_key != member.identity_key:
        return f"the join of an earlier {node} at {member.address}, which may still serve: erase its disk and token"
    if current:
        return f"the move of {node} to {member.address}: run `keycluster hsm renew` for it again"
    advice = f"stop it and run `keycluster hsm join` for it again, or run `keycluster hsm remove {node} --force`"
    return f"the join of {node} at {member.address}: {advice}"


def describe_update(record: Fact) -> str:
    """Describes an update that the HSM cluster has lost, so that the officer can repeat it.

    For example, a CA rotation undoes updates that could have been forged with the old CA's key.

    Returns "" for records that the HSM nodes write for their own use.
    """
    if is_kmip_object(record):
        uid = record.name.removeprefix(KMIP_OBJECT).decode(errors="replace")
        return f"a change, revocation or the destruction of KMIP object {uid}"
    if record.kind not in _UPDATES or is_session_tombstone(record):
        return ""
    if record.kind in (FactKind.KEY_DELETED, FactKind.OBJECT_DELETED, FactKind.OBJECT_ATTRIBUTES, FactKind.KEY_SHARE):
        name, user = record.name[:KEY_NAME_BYTES].hex(), record.name[KEY_NAME_BYTES:].decode(errors="replace")
        return f"{_UPDATES[record.kind]} {name}" + (f" with {user!r}" if user else "")
    return f"{_UPDATES[record.kind]} {record.name.decode(errors='replace')}"
