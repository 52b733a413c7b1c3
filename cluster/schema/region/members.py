"""The rows, commands and operations for the region's nodes and join tokens."""

from collections.abc import Iterator
from enum import StrEnum
from typing import Annotated, Any, ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    unaudited_internal,
    unlogged_write,
    write,
)
from keycluster.cluster.schema.operation import Scope, native_operation, operator_operation
from keycluster.cluster.schema.records import SCAN_ROWS, Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import FIRST_GENERATION, ClusterTime, NodeId
from keycluster.cluster.versions import FIRST, Since

TOKEN_ID_BYTES = 16  # The length of a join token's id.
NEW_CA_ADVICE: Final = "if the CAs get new keys, run `keycluster endpoints update` and give clients the new CA file"


class MemberRole(StrEnum):
    VOTER = "voter"
    LEARNER = "learner"


class MemberState(StrEnum):
    """A member's lifecycle: JOINING → ACTIVE → REMOVING → REMOVED.

    A Raft membership entry makes a member ACTIVE or REMOVED, with two exceptions. The region's first node is ACTIVE
    from the start, and a node that is in no membership entry yet is REMOVED as soon as an operator removes it.
    """

    JOINING = "joining"  # Admitted by a join token, not yet in a membership entry.
    ACTIVE = "active"
    REMOVING = "removing"  # An operator requested removal. The leader removes the member when rule L9 allows.
    REMOVED = "removed"  # Final: its keys are erased, and its id is never reused.


class MemberRecord(Record, frozen=True):
    """A node that is or was a member: its role, its addresses, and its pinned public keys until it is removed."""

    node: NodeId
    az: str
    wanted: MemberRole  # The role from its admission, or from SetVoters. A future voter starts as a learner.
    identity_key: bytes  # SubjectPublicKeyInfo, DER; empty once removed.
    wrap_key: bytes  # Receives domain keys by HPKE; empty once removed.
    certificates: tuple[bytes, ...]  # DER: for peers and for clients, as the node last reported. Empty once removed.
    peer_address: str  # host:port at which other nodes reach it. The next two are for clients.
    native_address: str
    aws_address: str
    state: MemberState
    role: MemberRole | None  # Its role in Raft's newest applied membership; None if it isn't in it.
    admitted: ClusterTime
    # Future domain keys are wrapped to this. Empty until the node registers it.
    hybrid_key: Annotated[bytes, Since(2)] = b""
    is_stolen: Annotated[bool, Since(2)] = False  # If true, the CAs are replaced once it is removed.


class ForgottenRecord(Record, frozen=True):
    """A member dropped when the region recovered from losing its majority. It may still be running, unaware of that."""

    node: NodeId
    identity_key: bytes  # Copied from the member's row, where it is erased.
    peer_address: str
    survivor: NodeId  # The member that was told to continue alone.
    since: ClusterTime


class JoinTokenRecord(Record, frozen=True):
    """A token that admits one node, once, within an hour."""

    token_id: bytes  # 16 bytes.
    secret_sealed: bytes  # Purpose JOIN_TOKEN, owner = the token id.
    role: MemberRole
    az: str
    expires: ClusterTime
    used_by: NodeId | None = None  # The node that was admitted with it. Once set, no other node can use the token.
    issued_by: Annotated[str, Since(5)] = ""  # The id of an operator's access key.
    sources: Annotated[tuple[str, ...], Since(8)] = ()  # Those of that session, or the person behind that access key.

    @override
    def __repr__(self) -> str:
        return f"JoinTokenRecord({self.token_id.hex()}, role={self.role}, az={self.az}, used_by={self.used_by})"


def member_row(node: NodeId) -> bytes:
    return node.encode()


def load_member(state: StateReader, node: NodeId) -> MemberRecord | None:
    return load(state, Table.MEMBERS, member_row(node), MemberRecord)


def load_forgotten(state: StateReader) -> list[ForgottenRecord]:
    """Returns the members dropped by a recovery from majority loss, in order of node id."""
    return [decode_record(row, ForgottenRecord) for _, row in state.scan(Table.FORGOTTEN, limit=SCAN_ROWS)]


def load_join_token(state: StateReader, token_id: bytes) -> JoinTokenRecord | None:
    return load(state, Table.JOIN_TOKENS, token_id, JoinTokenRecord)


def load_members(state: StateReader) -> Iterator[MemberRecord]:
    """All members, removed ones included, in order of node id. This reads the whole table: a region has only dozens."""
    after: bytes | None = None
    while True:
        rows = state.scan(Table.MEMBERS, after=after, limit=SCAN_ROWS)
        for _, row in rows:
            yield decode_record(row, MemberRecord)
        if len(rows) < SCAN_ROWS:
            return
        after = rows[-1][0]


class NewMember(Part, frozen=True):
    node: NodeId
    az: str
    wanted: MemberRole
    identity_key: bytes
    wrap_key: bytes
    certificates: tuple[bytes, ...]
    peer_address: str
    native_address: str
    aws_address: str
    # Release 0.1.0 put (generation, HPKE wrap to wrap_key) here. Later releases leave it empty.
    wraps: tuple[tuple[int, bytes], ...]


class IssueJoinToken(Body, frozen=True, tag=65):
    token_id: bytes
    secret_sealed: bytes
    role: MemberRole
    az: str

    @override
    def __repr__(self) -> str:
        return f"IssueJoinToken({self.token_id.hex()}, role={self.role}, az={self.az})"


class RevokeJoinToken(Body, frozen=True, tag=74):
    """Deletes a join token that no node has used."""

    since: ClassVar[int] = features.JOIN_TOKEN_REVOCATION.since

    token_id: bytes


class AdmitMember(Body, frozen=True, tag=66):
    """Consumes the join token and pins the node's keys. The leader then adds the node to Raft's membership."""

    token_id: bytes
    member: NewMember
    reads: Annotated[int, Since(2)] = FIRST  # The newest region version that the node's release can read.


class BeginRemoveMember(Body, frozen=True, tag=67):
    node: NodeId
    stolen: Annotated[bool, Since(2)] = False


class SetVoters(Body, frozen=True, tag=178):
    """Records that these members should vote, and no others. The leader then changes Raft's membership."""

    since: ClassVar[int] = features.SWITCHOVER.since

    nodes: tuple[NodeId, ...]


class UpdateMemberAddresses(Body, frozen=True, tag=71):
    """Internal: announces the new addresses of a member that restarted with different ones."""

    node: NodeId
    peer_address: str
    native_address: str
    aws_address: str


class RegisterHybridKey(Body, frozen=True, tag=73):
    """Internal: announces the public key to which future domain keys are wrapped for a member."""

    since: ClassVar[int] = features.HYBRID_WRAPS.since

    node: NodeId
    public_key: bytes
    # The member's sealed file has every generation in use, up to this one.
    generation: Annotated[int, Since(2)] = FIRST_GENERATION


class RecoverRegion(Body, frozen=True, tag=170):
    """Internal: an operator has told this member to continue alone, because most voters are permanently lost."""

    since: ClassVar[int] = features.MAJORITY_RECOVERY.since

    node: NodeId


def member_details(new: NewMember) -> dict[str, Any]:
    return {"NodeId": new.node, "Az": new.az, "Role": new.wanted}


DECLARATIONS: Final = (
    # No permission is needed, because every client discovers the nodes.
    read(
        native_operation(
            "ListNodes",
            "Lists the region's nodes and their addresses. `KeyClient` calls this to discover nodes.",
            action="keycluster:ListNodes",
            scopes=(Scope.READ, Scope.BACKUP, Scope.DAILY, Scope.ACCOUNTS),
            clearances=0,
        ),
        recorded=(),
        resources=(),
    ),
    write(
        IssueJoinToken,
        operator_operation(
            "IssueJoinToken",
            "Issues a single-use token that lets one node join within an hour.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"az": lambda body: body.az, "role": lambda body: body.role},
        resources=(),
        details=lambda body: {"TokenId": body.token_id.hex()},
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    read(
        operator_operation(
            "ListJoinTokens",
            "Lists the join tokens that haven't expired, without their secrets (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
    write(
        RevokeJoinToken,
        operator_operation(
            "RevokeJoinToken", "Revokes a join token that no node has used.", custody=False, scopes=(), shown=()
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"token_id": lambda body: body.token_id.hex()},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
    write(
        BeginRemoveMember,
        operator_operation(
            "RemoveNode",
            "Starts removing a node. Poll `node_status` to see when it has left.",
            custody=False,
            scopes=(),
            shown=("Theft",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"node_id": lambda body: body.node, "stolen": lambda body: body.stolen},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True, advice=NEW_CA_ADVICE),
    ),
    write(
        SetVoters,
        operator_operation(
            "SetVoters",
            "Starts making these members the voters, and all others learners. Poll `node_status` for their roles.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"node_ids": lambda body: list(body.nodes)},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    unlogged_write(
        operator_operation(
            "TransferLeadership",
            "Starts transferring leadership to the given voter, or any. Call it on the leader, with `client.at(node)`.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        recorded=("node_id",),
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    audited_internal(
        AdmitMember,
        grows=False,
        cost=size_only,
        custody=True,
        event="AdmitNode",
        details=lambda body: member_details(body.member) | {"TokenId": body.token_id.hex()},
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    unaudited_internal(UpdateMemberAddresses, grows=False, cost=size_only),
    unaudited_internal(RegisterHybridKey, grows=False, cost=size_only),
    audited_internal(
        RecoverRegion,
        grows=False,
        cost=size_only,
        custody=True,
        event="RecoverRegion",
        details=lambda body: {"NodeId": body.node},
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
)
