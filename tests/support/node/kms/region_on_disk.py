"""A one-node region in a real directory, with an in-memory log: enough to issue join tokens and admit nodes.

    region = RegionOnDisk(tmp_path)
    text = region.issue_token(role=MemberRole.LEARNER, az="b")
    async with region.native_port() as address: ...

The real state machine applies commands immediately to the real state store.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from keycluster.cluster.environment import ByteStream, Environment
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import UNDATED, CommandBody, Outcome, encode_command, region_caller, stamp
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.members import (
    IssueJoinToken,
    JoinTokenRecord,
    MemberRecord,
    MemberRole,
    load_join_token,
    load_member,
    member_row,
)
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.state import StateStore, StateView
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, LogIndex, NodeId, RunningTime, Term
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.frames import (
    GREETING_BYTES_MAX,
    FrameSplitter,
    Join,
    JoinAnswer,
    Refused,
    decode_client_greeting,
    encode_greeting,
)
from keycluster.node.common.seals.sealing import NodeSecrets, open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import NodeConfig, TimingConfig, parse_config
from keycluster.node.kms.upkeep.consensus.peer_link import LeaseTiming
from keycluster.node.kms.upkeep.data_directory import LOG_FOLDER, STATE_FOLDER
from keycluster.node.kms.upkeep.membership.admission import Admitter
from keycluster.node.kms.upkeep.membership.bootstrap import FoundedRegion, found_region
from keycluster.node.kms.upkeep.membership.join_token import JoinToken, parse_join_token
from keycluster.node.kms.upkeep.membership.shared_settings import SharedSettings
from keycluster.node.kms.upkeep.membership.token_issue import join_token_text, new_join_token

ACCOUNT = AccountId("123456789012")
HOUR = 3600 * SECOND


TIMING = LeaseTiming(TimingConfig().lease_ns, TimingConfig().election_ns)


def node_config(
    folder: Path, node: str, *, az: str = "a", role: str = "voter", region: str = "us-east-1", data: Path | None = None
) -> NodeConfig:
    """Returns the configuration of a node whose seal is a key file beside its data directory."""
    text = f"""
    region = "{region}"
    node = "{node}"
    az = "{az}"
    role = "{role}"
    data = "{data or folder / node}"
    [seal]
    kind = "key-file"
    path = "{folder}/seals/{node}"
    [peer]
    listen = "127.0.0.1:7710"
    [native]
    listen = "127.0.0.1:7720"
    [aws]
    listen = "127.0.0.1:7730"
    """
    return parse_config(text.encode(), folder=folder)


def secrets_on_disk(config: NodeConfig, environment: Environment) -> NodeSecrets:
    seal = open_seal(config, disk=environment.disk)
    return open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk)


class RegionOnDisk:
    """Implements `Consensus` for a one-node region."""

    def __init__(self, folder: Path, *, version: int | None = None) -> None:
        self.environment = real_environment()
        self.config = node_config(folder, "n1")
        self.founded: FoundedRegion = found_region(
            self.config, account=ACCOUNT, access_key=None, environment=self.environment, version=version
        )
        self.secrets = secrets_on_disk(self.config, self.environment)
        self.keyring = self.secrets.keyring()
        keys = self.keyring.state_keys(1)
        log = LogStore.open(self.environment.disk, self.config.data / LOG_FOLDER, keys)
        self.first_entries = log.entries(log.first_index, LogIndex(log.last_index + 1), 1 << 20)
        log.close()
        self._state = StateStore.open(self.environment.disk, self.config.data / STATE_FOLDER, keys)
        self._index = 0
        self.late_by = 0
        """Cluster time that has passed since the region was founded."""
        self.leases_missing = 0
        """Number of times that the node will find that it has no lease."""
        self.lose_answers = 0
        """Number of responses that the native port will drop after executing the request."""
        self.questions: list[bytes] = []
        self.outcomes = self._apply(*self.first_entries)

    def close(self) -> None:
        self._state.close()

    # Consensus

    @property
    def view(self) -> StateView:
        return self._state.view

    @property
    def leader(self) -> NodeId | None:
        return self.config.node

    last_lease_expiry = 0

    def may_serve(self) -> bool:
        self.leases_missing -= 1
        return self.leases_missing < 0

    def cluster_time(self) -> ClusterTime | None:
        return ClusterTime(self.environment.clock.wall() + self.late_by)

    @property
    def running_time(self) -> RunningTime:
        return UNDATED

    async def propose(self, command: bytes) -> Outcome:
        return self._propose(command)

    @property
    def settled_index(self) -> LogIndex:
        return self._state.view.applied_index

    async def settled(self, index: LogIndex) -> None:
        pass

    # Helpers for tests

    def carry_out(self, body: CommandBody) -> Outcome:
        return self._propose(encode_command(body, region_caller("test")))

    def issue_token(self, *, role: MemberRole = MemberRole.LEARNER, az: str = "b", address: str = "h:1") -> JoinToken:
        """Returns a join token like an operator's, with `address` as its only address."""
        issued = new_join_token(role=role, az=az, keyring=self.keyring, entropy=self.environment.entropy)
        self._write(partial(_put_token, issued, ClusterTime(self.environment.clock.wall() + HOUR)))
        record = load_join_token(self.view, issued.token_id)
        assert record is not None
        token = parse_join_token(join_token_text(record, view=self.view, keyring=self.keyring))
        assert token.addresses == (self.config.native.advertised,)
        return JoinToken(token.token_id, token.secret, token.client_ca_fingerprint, (address,))

    def member(self, node: str) -> MemberRecord | None:
        return load_member(self.view, NodeId(node))

    def change_member(self, node: str, **changes: object) -> None:
        member = self.member(node)
        assert member is not None
        changed = replace(member, **changes)
        self._write(lambda tx: store(tx, Table.MEMBERS, member_row(changed.node), changed))

    @asynccontextmanager
    async def native_port(self, *, identity: NodeSecrets | None = None) -> AsyncIterator[str]:
        """Serves the part of the native API that a join needs, and yields its address."""
        shown = (identity or self.secrets).native_identity
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                serve = partial(self.environment.network.serve_native, "127.0.0.1:0", self._answer, identity=shown)
                yield await nursery.start(serve)
                nursery.cancel_scope.cancel()

    async def _answer(self, stream: ByteStream) -> None:
        message = decode_client_greeting(await read_frame(stream))
        assert isinstance(message, Join)
        self.questions.append(message.payload)
        admitter = Admitter(
            secrets=lambda: self.secrets,
            consensus=self,
            entropy=self.environment.entropy,
            timing=TIMING,
            shared=lambda: SharedSettings.of(self.config, ()),
        )
        try:
            answer: JoinAnswer | Refused = JoinAnswer(await admitter.admit(message.payload, source=stream.peer_address))
        except KmsError as error:
            answer = Refused(error.code, error.message, error.retryable)
        if self.lose_answers:
            self.lose_answers -= 1
            return
        await stream.send_all(encode_greeting(answer))

    def _propose(self, command: bytes) -> Outcome:
        time = self.cluster_time()
        assert time is not None
        payload = stamp(command, time, self._index * SECOND)
        return self._apply(Entry(Term(1), LogIndex(self._index + 1), EntryKind.COMMAND, payload))[0]

    def _apply(self, *entries: Entry) -> list[Outcome]:
        applied = self._state.apply(entries, apply_entry)
        self._index = applied.index
        self._state.refresh()
        return [outcome for outcome in applied.results if outcome is not None]

    def _write(self, change: Callable[[StateTx], None]) -> None:
        """Changes rows directly, bypassing the state machine."""

        def apply(tx: StateTx, entry: Entry) -> None:
            change(tx)

        self._index += 1
        entry = Entry(Term(1), LogIndex(self._index), EntryKind.COMMAND, b"a test's own")
        self._state.apply([entry], apply)
        self._state.refresh()


def _put_token(issued: IssueJoinToken, expires: ClusterTime, tx: StateTx) -> None:
    record = JoinTokenRecord(issued.token_id, issued.secret_sealed, issued.role, issued.az, expires)
    store(tx, Table.JOIN_TOKENS, issued.token_id, record)


async def read_frame(stream: ByteStream) -> bytes:
    splitter = FrameSplitter(GREETING_BYTES_MAX)
    while content := await stream.receive_some(4_096):
        for body in splitter.feed(content):
            return body
    raise trio.BrokenResourceError("no whole frame came")
