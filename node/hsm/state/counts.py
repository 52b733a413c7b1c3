"""Counts an HSM node's keys, users and other objects by kind, for `hsm status`, the metrics and the console."""

from collections import Counter
from typing import Final

from keycluster.cluster.wire.hsm_applications import ContentType
from keycluster.cluster.wire.hsm_facts import CryptoUserFact, Fact, FactKind, UserFact
from keycluster.cluster.wire.hsm_officer import Counted
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY, is_destroyed_kmip_object, is_kmip_object
from keycluster.node.hsm.state.certificates import RECORD_PREFIX
from keycluster.node.hsm.state.record_store import RecordStore
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.user_records import stored_user
from keycluster.node.hsm.tenant import KMIP_CLIENT

_CONTENTS: Final = {
    ContentType.CERTIFICATE: Counted.CERTIFICATES,
    ContentType.PUBLIC_KEY: Counted.PUBLIC_KEYS,
    ContentType.DATA: Counted.DATA_OBJECTS,
}


class ObjectCounts:
    """Counts an HSM node's keys, users and other objects by kind.

    The counts are cached until the next write, because counting visits every record and KMS regions may request the
    counts arbitrarily often.
    """

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self._place = -1
        self._counts: dict[str, int] = {}

    def current(self) -> dict[str, int]:
        """Returns the number of objects of each kind on this HSM node, without deleted or partly created ones."""
        if self._place != self._state.store.last_place:
            self._place, self._counts = self._state.store.last_place, _count(self._state)
        return self._counts


def _count(state: ReplicatedState) -> dict[str, int]:
    store = state.store
    counts = Counter({Counted.KEY_STORE_KEYS: len(state.keys) - (KMIP_KEY in state.keys)})
    for stored in state.objects.by_name.values():
        if stored.content is not None and stored.attributes is not None:
            counts[Counted.APPLICATION_KEYS if stored.content.key_type else _CONTENTS[stored.content.content_type]] += 1
            counts[Counted.SHARES] += sum(share.is_shared for share in stored.shares.values())
    for record in store.of(FactKind.OBJECT):
        if is_kmip_object(record):
            counts[Counted.KMIP_OBJECTS] += not is_destroyed_kmip_object(record) and not store.is_withheld(record)
        counts[Counted.CREDENTIALS] += record.name.startswith(RECORD_PREFIX)
    counts[Counted.CRYPTO_USERS] = sum(_is_user(store, each, CryptoUserFact) for each in store.of(FactKind.CRYPTO_USER))
    counts[Counted.SERVICE_USERS] = sum(_is_user(store, each, UserFact) for each in store.of(FactKind.USER))
    return {kind.value: counts[kind] for kind in Counted}


def _is_user(store: RecordStore, record: Fact, record_type: type[UserFact]) -> bool:
    user = stored_user(store, record_type, name := record.name.decode())
    return user is not None and not user.is_deleted and not name.startswith(KMIP_CLIENT)
