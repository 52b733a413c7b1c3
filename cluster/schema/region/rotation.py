"""The rows, commands and operations for the region's own keys: domain key generations and CAs."""

from enum import IntEnum, StrEnum
from typing import Annotated, Any, ClassVar, Final, override

from msgspec.structs import replace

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
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    SCAN_ROWS,
    Record,
    StateReader,
    StateWriter,
    Table,
    decode_record,
    load,
    store,
)
from keycluster.cluster.schema.region.members import NEW_CA_ADVICE, MemberRecord, MemberRole, load_members
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.types import ClusterTime, LogIndex, NodeId
from keycluster.cluster.versions import Since

GENERATIONS_MAX: Final = 4
"""The most generations in use at one time. All of them must fit into the response to a joining node."""
FORMER_AUTHORITIES_MAX: Final = 8
"""The number of replaced CAs that are kept. A node or client that has missed more replacements trusts no node."""
WRAPPED_BYTES: Final = 1_168
"""The size of a domain key wrapped by HPKE with MLKEM768-X25519: encapsulated key 1,120 ‖ ciphertext 32 ‖ tag 16."""

Place = tuple[int, bytes]
"""A position in a scan of the state: just after the row with this table and key."""


class GenerationState(StrEnum):
    ACTIVE = "active"  # New tokens are sealed under it. Exactly one generation is active.
    RETIRING = "retiring"  # Only used to unseal existing secrets. Its row is deleted when it is retired.


class FormerAuthority(Record, frozen=True):
    """A CA whose key has been replaced."""

    certificate: bytes  # Both certificates are X.509, DER.
    link: bytes  # Cross-certifies the successor's key, for nodes and clients that trust only this CA.
    replaced: ClusterTime


class AuthorityRecord(Record, frozen=True):
    """One of the region's CAs: `peer` for connections between nodes, `client` for connections from clients."""

    name: str
    certificate: bytes  # DER.
    private_key_sealed: bytes  # Purpose AUTHORITY, owner = the name.
    former: Annotated[tuple[FormerAuthority, ...], Since(2)] = ()  # The CAs that it has replaced, newest first.

    @override
    def __repr__(self) -> str:
        return f"AuthorityRecord({self.name})"


class GenerationRecord(Record, frozen=True):
    number: int
    created: ClusterTime
    state: GenerationState


class WrapRecord(Record, frozen=True):
    """A domain key generation, wrapped by HPKE to one node's pinned key."""

    generation: int
    node: NodeId
    wrapped: bytes

    @override
    def __repr__(self) -> str:
        return f"WrapRecord(generation={self.generation}, node={self.node})"


def authority_row(name: str) -> bytes:
    return name.encode()


def generation_row(generation: int) -> bytes:
    return generation.to_bytes(4, "big")


def wrap_row(generation: int, node: NodeId) -> bytes:
    return generation.to_bytes(4, "big") + node.encode()


def load_authority(state: StateReader, name: str) -> AuthorityRecord | None:
    return load(state, Table.AUTHORITIES, authority_row(name), AuthorityRecord)


def load_wrap(state: StateReader, generation: int, node: NodeId) -> WrapRecord | None:
    return load(state, Table.WRAPS, wrap_row(generation, node), WrapRecord)


class Renewal(IntEnum):
    """The kind of renewal that is due for both CAs. Each value includes the lower ones."""

    NONE = 0
    EXTEND = 1  # New certificates for the same keys.
    REPLACE = 2  # New keys.


class RotationRecord(Record, frozen=True):
    """The pending rotation work. It is replicated, so that any leader can continue it."""

    generation_due: bool = False
    renewal_due: Renewal = Renewal.NONE
    resealed: Place | None = None  # Secrets up to here are under the active generation. None: all are.
    erased_at: LogIndex = LogIndex(0)  # The newest entry that destroyed a key. Nodes purge their disks up to it.


def load_rotation(state: StateReader) -> RotationRecord:
    return load(state, Table.ROTATION, ONLY_ROW, RotationRecord) or RotationRecord()


def change_rotation(state: StateWriter, **fields: Any) -> None:
    """Updates fields of the rotation record. Does nothing if the region's version predates rotation."""
    if region_version(state) >= features.DOMAIN_KEY_ROTATION.since:
        store(state, Table.ROTATION, ONLY_ROW, replace(load_rotation(state), **fields))


def load_generations(state: StateReader) -> list[GenerationRecord]:
    """Returns the generations in use, oldest first. The last is the active one."""
    return [decode_record(row, GenerationRecord) for _, row in state.scan(Table.GENERATIONS, limit=SCAN_ROWS)]


def recipients(state: StateReader) -> list[MemberRecord]:
    """Returns the members that a new generation is wrapped to: those with a hybrid key, which removed ones lack."""
    return [member for member in load_members(state) if member.hybrid_key]


def voters_without_key(state: StateReader) -> list[NodeId]:
    """Returns the voters without a hybrid key. Rotation waits for them: the new key must be as durable as the log."""
    return [one.node for one in load_members(state) if one.role is MemberRole.VOTER and not one.hybrid_key]


class RotateDomainKey(Body, frozen=True, tag=180):
    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since


class RenewAuthorities(Body, frozen=True, tag=181):
    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    new_keys: bool


class ActivateDomainKey(Body, frozen=True, tag=182):
    """Internal: activates a new generation. From this entry on, all new secrets are sealed under it."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    generation: int
    replaces: int  # The active generation, as the proposer saw it.
    wraps: tuple[tuple[NodeId, bytes], ...]  # The new key, wrapped to each member's hybrid key, in order of node id.
    recovery_key: bytes  # The public key that `recovery_wrap` is wrapped to. Both are empty if the region has none.
    recovery_wrap: bytes

    @override
    def __repr__(self) -> str:
        return f"ActivateDomainKey({self.generation})"


class ResealSecrets(Body, frozen=True, tag=183):
    """Internal: replaces the secrets of the next few rows with copies sealed under the active generation."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    secrets: tuple[tuple[bytes, bytes], ...]  # Pairs of an old sealed secret's tag and its replacement.

    @override
    def __repr__(self) -> str:
        return f"ResealSecrets({len(self.secrets)} secrets)"


class RetireDomainKey(Body, frozen=True, tag=184):
    """Internal: retires the oldest generation, which nodes then erase."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    generation: int


class NewAuthority(Part, frozen=True):
    name: str
    replaces: bytes  # The certificate that the proposer saw.
    certificate: bytes
    private_key_sealed: bytes
    link: bytes  # See `FormerAuthority.link`. Empty if the key is unchanged.

    @override
    def __repr__(self) -> str:
        return f"NewAuthority({self.name})"


class ActivateAuthorities(Body, frozen=True, tag=185):
    """Internal: installs renewed CAs, from which nodes then get new certificates."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    authorities: tuple[NewAuthority, ...]


class NoteCertificates(Body, frozen=True, tag=186):
    """Internal: reports the certificates that a member now presents, and has stored in its sealed file."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    node: NodeId
    certificates: tuple[bytes, bytes]


DECLARATIONS: Final = (
    write(
        RotateDomainKey,
        operator_operation(
            "RotateDomainKey",
            "Starts generating a new domain key and re-encrypting all secrets under it.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
    audited_internal(
        ActivateDomainKey,
        grows=False,
        cost=size_only,
        custody=False,
        event="ActivateDomainKey",
        details=lambda body: {"Generation": body.generation},
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    audited_internal(
        RetireDomainKey,
        grows=False,
        cost=size_only,
        custody=False,
        event="RetireDomainKey",
        details=lambda body: {"Generation": body.generation},
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
    write(
        RenewAuthorities,
        operator_operation(
            "RenewAuthorities",
            "Starts extending the region's two CA certificates, or replacing their keys.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"new_keys": lambda body: body.new_keys},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True, advice=NEW_CA_ADVICE),
    ),
    audited_internal(
        ActivateAuthorities,
        grows=False,
        cost=size_only,
        custody=False,
        event="ActivateAuthorities",
        details=lambda body: {"Authorities": [new.name for new in body.authorities]},
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    read(
        operator_operation(
            "DescribeRotation",
            "Describes the region's domain keys and CAs, and any rotation in progress.",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    unaudited_internal(ResealSecrets, grows=False, cost=size_only),
    unaudited_internal(NoteCertificates, grows=False, cost=size_only),
)
