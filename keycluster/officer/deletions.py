"""Predicts from an HSM node's records whether it would refuse to delete a crypto user or one of that user's keys.

During a network partition, the officer's client runs such a deletion on each side in turn. The client checks all sides
beforehand, because a deletion on the first side can't be undone if the second side refuses.
"""

from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes, DeleteCryptoUser, DeleteObject
from keycluster.cluster.wire.hsm_attributes import is_destroyable
from keycluster.cluster.wire.hsm_facts import CryptoUserFact, FactKind, ObjectFact
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.hsm.state.objects import Account, owner_of
from keycluster.officer.member_records import MemberRecords


def check_deletable(request: DeleteCryptoUser | DeleteObject, records: MemberRecords) -> None:
    """Raises `HsmRefusal` if an HSM node with these records would refuse to delete the requested user or object.

    Deleting a user who still owns objects needs `request.with_objects`. Deleting an object with CKA_DESTROYABLE false
    needs `request.force`.
    """
    names = [request.name] if isinstance(request, DeleteObject) else _owned_by(request.user, records)
    found = {name: record for name in names if (record := records.get(FactKind.OBJECT_ATTRIBUTES, name)) is not None}
    if found and isinstance(request, DeleteCryptoUser) and not request.with_objects:
        raise HsmRefusal(HsmCode.INVALID, f"{request.user} still owns keys or certificates ({len(found):,})")
    for name, record in sorted(found.items()):
        if not request.force and not is_destroyable(content_of(record, Attributes)):
            text = f"nothing was deleted: {name.hex()} has CKA_DESTROYABLE false, which only --force overrides"
            raise HsmRefusal(HsmCode.NOT_ALLOWED, text)


def _owned_by(user: str, records: MemberRecords) -> list[bytes]:
    record = records.get(FactKind.CRYPTO_USER, user.encode())
    if record is None:
        return []
    account = Account(user, content_of(record, CryptoUserFact).generation)
    objects = (each for each in records.facts.values() if each.kind is FactKind.APPLICATION_OBJECT)
    return [each.name for each in objects if owner_of(content_of(each, ObjectFact)) == account]
