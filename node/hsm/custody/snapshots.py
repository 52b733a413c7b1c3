"""Takes the snapshot of a member's records from which a backup is written."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from keycluster.cluster.environment import Clock, Entropy, WrapError
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_custody import RECORD_NAME
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.node.common.hsm_protocol.facts import is_news, without_session_keys
from keycluster.node.hsm.custody.backup_format import BackupHeader, new_header, write_backup
from keycluster.node.hsm.custody.coverage import BackupContents, BackupCoverage
from keycluster.node.hsm.custody.recovery_key import NO_RECOVERY_KEY, stored_recovery_key
from keycluster.node.hsm.fresh_material import FreshMaterial
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.interface import Token


@dataclass(frozen=True, slots=True)
class Snapshot:
    header: BackupHeader
    parts: Iterator[bytes]
    """The unread parts of the file."""
    contents: BackupContents


class SnapshotSource:
    """Takes snapshots of a member's records, for both manual and automatic backups."""

    def __init__(
        self,
        state: ReplicatedState,
        others: PeerConnections,
        *,
        token: Token,
        private_key: bytes,
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self.coverage = BackupCoverage(state)
        self.fresh = FreshMaterial(state, others, token=token, clock=clock)
        self._state = state
        self._token = token
        self._private_key = private_key
        self._clock = clock
        self._entropy = entropy

    async def take(self, pending: Sequence[Fact] = (), *, id_prefix: bytes = b"") -> Snapshot:
        """Begins a backup of this HSM node's replicated records, and of the keys that wrap the key material in them.

        It also gets the `pending` records, which are about to be stored. Raises `HsmRefusal` or `TokenError`.
        """
        store = self._state.store
        record, key = store.get(FactKind.RECOVERY_KEY, RECORD_NAME), stored_recovery_key(store.get)
        if record is None or key is None:
            raise HsmRefusal(HsmCode.NOT_ENABLED, NO_RECOVERY_KEY)
        # The snapshot comes first: masking keys are only ever added, so these can unwrap every key in it.
        latest = {(fact.kind, fact.name): fact for _, fact in store.after(0) if not store.is_withheld(fact)}
        latest |= {
            (fact.kind, fact.name): fact for fact in pending if store.is_withheld(fact) or is_news(fact, store.get)
        }
        records = without_session_keys(latest.values())
        contents = self.coverage.contents()
        (member, _), ca = self._state.members()[self._state.me.node], self._state.chain.ca
        masking_keys = await self._token.back_up_masking_keys(key.public_key)
        if ca != self._state.chain.ca:  # The token may have wrapped the new masking keys to the retired recovery key.
            raise HsmRefusal(HsmCode.NOT_READY, "a rotation has interrupted the backup")
        try:
            header, file_key = new_header(
                records,
                member=member,
                recovery_key=record,
                cluster_id=self._state.me.cluster_id,
                ca=ca,
                now=self._clock.wall(),
                entropy=self._entropy,
            )
        except WrapError:
            raise HsmRefusal(HsmCode.INVALID, "the recovery key is malformed: create a new one") from None
        header = replace(header, backup_id=id_prefix + header.backup_id[len(id_prefix) :])
        parts = write_backup(
            header, records, masking_keys=masking_keys, file_key=file_key, private_key=self._private_key
        )
        return Snapshot(header, parts, contents)
