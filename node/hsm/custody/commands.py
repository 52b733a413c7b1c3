"""The handlers for the requests of `cluster/wire/hsm_custody.py`. `CommandHandler` checks roles and logs."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from keycluster.cluster.environment import Clock, Entropy, WrapError
from keycluster.cluster.schema.region.backups import recovery_key_id
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import hsm_features
from keycluster.cluster.wire.hsm import HsmCode, HsmMessage, HsmRefusal, HsmRequest, Spread
from keycluster.cluster.wire.hsm_custody import (
    RECORD_NAME,
    BackupBegun,
    BackupPart,
    BeginBackup,
    Custody,
    ReadBackup,
    ReadCustody,
    RecoveryKeyFact,
    RequestChallenge,
    SetQuorum,
    SetRecoveryKey,
    SubmitApprovals,
)
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import TakeFacts, Taken
from keycluster.node.hsm.client_session import ClientSession, Handler
from keycluster.node.hsm.custody.backup_format import new_header, write_backup
from keycluster.node.hsm.custody.quorum import QuorumGate
from keycluster.node.hsm.custody.recovery_key import LAST_BACKUP, NO_RECOVERY_KEY, stored_recovery_key
from keycluster.node.hsm.facts import content_of, supersedes
from keycluster.node.hsm.state.member_reports import require_version
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.interface import Token

BACKUPS_MAX: Final = 4
"""The number of backups that can be read concurrently. A further one cancels the oldest."""


class CustodyCommands:
    """Handles backups and the quorum's settings. All handlers may raise `HsmRefusal` or `TokenError`."""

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
        self.gate = QuorumGate(state, clock=clock, entropy=entropy)
        self._state = state
        self._others = others
        self._token = token
        self._private_key = private_key
        self._clock = clock
        self._entropy = entropy
        self._backups: dict[tuple[bytes, bytes], Iterator[bytes]] = {}
        """The unread parts of each backup, by its client's public key and its id."""
        self.handlers: dict[type[HsmRequest], Handler] = {
            SetRecoveryKey: self._set_recovery_key,
            BeginBackup: self._begin_backup,
            ReadBackup: self._read_backup,
            SetQuorum: self._set_quorum,
            ReadCustody: self._read_custody,
            RequestChallenge: lambda client, request, _: self.gate.challenge(client, request),
            SubmitApprovals: lambda client, request, _: self.gate.submit(client, request),
        }

    def subject_of(self, request: HsmRequest, response: HsmMessage | HsmRefusal | None) -> str:
        """Returns the subject of a request for the log, or "" if it isn't one of these requests."""
        if isinstance(request, SubmitApprovals):
            return self.gate.subject_of(request)
        if isinstance(request, SetQuorum):
            return f"{request.quorum.threshold} of {', '.join(each.name for each in request.quorum.officers) or 0}"
        if isinstance(request, SetRecoveryKey) and isinstance(response, Spread):
            return recovery_key_id(content_of(request.fact, RecoveryKeyFact).file_public_key)
        return response.backup_id.hex() if isinstance(response, BackupBegun) else ""

    async def _read_custody(self, _client: ClientSession, _request: ReadCustody, _request_id: bytes) -> Custody:
        wanted = (FactKind.RECOVERY_KEY, RECORD_NAME), (FactKind.QUORUM, RECORD_NAME), (FactKind.OBJECT, LAST_BACKUP)
        records = (self._state.store.get(kind, name) for kind, name in wanted)
        return Custody(tuple(record for record in records if record is not None))

    async def _set_quorum(self, _client: ClientSession, request: SetQuorum, _request_id: bytes) -> Spread:
        await require_version(self._state, self._others, "quorum approval", version=hsm_features.QUORUM_APPROVAL.since)
        # A member without the record would accept commands under the old rules.
        reached = await self._others.ask(TakeFacts((), self._state.chain.id), Taken)
        if silent := sorted(self._state.others().keys() - reached.keys()):
            text = f"every member must be running, but {', '.join(silent)} can't be reached: start or remove it"
            raise HsmRefusal(HsmCode.NOT_READY, text)
        content = msgspec.msgpack.encode(request.quorum)
        return await self._others.spread(await self._say_now(FactKind.QUORUM, RECORD_NAME, content))

    async def _say_now(self, kind: FactKind, name: bytes, content: bytes) -> Fact:
        """Stores a record whose version is the time in seconds, so that the later of two concurrent updates wins."""
        known = self._state.store.get(kind, name)
        leap = max(1, self._clock.wall() // SECOND - (0 if known is None else known.version))
        return await self._state.say(kind, name, content, leap=leap)

    async def _set_recovery_key(self, _client: ClientSession, request: SetRecoveryKey, _request_id: bytes) -> Spread:
        fact = request.fact
        if (fact.kind, fact.name) != (FactKind.RECOVERY_KEY, RECORD_NAME):
            raise HsmRefusal(HsmCode.INVALID, "this is not a recovery key's record")
        await require_version(self._state, self._others, "backups", version=hsm_features.BACKUPS.since)
        if not supersedes(fact, self._state.store.get(fact.kind, fact.name)):
            raise HsmRefusal(HsmCode.INVALID, "the cluster has a newer recovery key")
        if refused := (await self._state.learn([fact])).refused:
            raise HsmRefusal(HsmCode.INVALID, refused[0])
        return await self._others.spread(fact)

    async def _begin_backup(self, client: ClientSession, _request: BeginBackup, _request_id: bytes) -> BackupBegun:
        store = self._state.store
        record, key = store.get(FactKind.RECOVERY_KEY, RECORD_NAME), stored_recovery_key(store.get)
        if record is None or key is None:
            raise HsmRefusal(HsmCode.NOT_ENABLED, NO_RECOVERY_KEY)
        if self._others.lacking:
            raise HsmRefusal(HsmCode.NOT_READY, f"this member is missing keys: {self._others.lacking}")
        # The snapshot comes first: masking keys are only ever added, so these can unwrap every key in it.
        records = [fact for _, fact in store.after(0) if not store.is_withheld(fact)]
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
        if len(self._backups) >= BACKUPS_MAX:
            del self._backups[next(iter(self._backups))]
        self._backups[client.public_key, header.backup_id] = write_backup(
            header, records, masking_keys=masking_keys, file_key=file_key, private_key=self._private_key
        )
        return BackupBegun(header.backup_id)

    async def _read_backup(self, client: ClientSession, request: ReadBackup, _request_id: bytes) -> BackupPart:
        parts = self._backups.get((client.public_key, request.backup_id))
        if parts is None:
            raise HsmRefusal(HsmCode.INVALID, f"the backup was cancelled: at most {BACKUPS_MAX} can run concurrently")
        part = next(parts, b"")
        if not part:
            del self._backups[client.public_key, request.backup_id]
            with suppress(HsmRefusal):  # A full disk must not prevent a backup.
                await self._others.tell([await self._say_now(FactKind.OBJECT, LAST_BACKUP, request.backup_id)])
        return BackupPart(part)
