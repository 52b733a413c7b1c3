"""Issues join tokens: builds the command that creates one, and the string that an operator copies to the new node."""

from collections.abc import Iterable

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, TokenInvalid, open_secret, seal_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.members import (
    TOKEN_ID_BYTES,
    IssueJoinToken,
    JoinTokenRecord,
    MemberRecord,
    MemberRole,
    MemberState,
    load_members,
)
from keycluster.cluster.schema.region.rotation import load_authority
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.common.identity.pki import AuthorityName, fingerprint
from keycluster.node.kms.upkeep.membership.join_token import (
    ADDRESS_BYTES_MAX,
    ADDRESSES_MAX,
    SECRET_BYTES,
    JoinToken,
    format_join_token,
)


def new_join_token(*, role: MemberRole, az: str, keyring: Keyring, entropy: Entropy) -> IssueJoinToken:
    """Builds the command that issues a new token. Once it is applied, `join_token_text` returns the token's string."""
    token_id = entropy.random_bytes(TOKEN_ID_BYTES)
    sealed = seal_secret(
        keyring,
        keyring.newest,
        Purpose.JOIN_TOKEN,
        secret=entropy.random_bytes(SECRET_BYTES),
        owner=token_id,
        nonce=entropy.random_bytes(NONCE_BYTES),
    )
    return IssueJoinToken(token_id=token_id, secret_sealed=sealed, role=role, az=az)


def join_token_text(record: JoinTokenRecord, *, view: StateReader, keyring: Keyring) -> str:
    """Returns the token's string, which the operator is shown once and copies to the new node. Raises KmsError."""
    authority = load_authority(view, AuthorityName.CLIENT)
    addresses = addresses_to_name(load_members(view))
    if authority is None or not addresses:
        raise KMSInternalException("", detail="the region has no client CA, or no active member that a token can name")
    try:
        secret = open_secret(keyring, Purpose.JOIN_TOKEN, record.secret_sealed, owner=record.token_id)
    except (TokenInvalid, GenerationUnknown) as error:
        raise KMSInternalException("", detail=f"join token {record.token_id.hex()}: {error}") from None
    return format_join_token(
        JoinToken(
            token_id=record.token_id,
            secret=secret,
            client_ca_fingerprint=fingerprint(authority.certificate),
            addresses=addresses,
        )
    )


def addresses_to_name(members: Iterable[MemberRecord]) -> tuple[str, ...]:
    """Returns the addresses to list in a join token. Omits those too long for a token (the very longest DNS names)."""
    addresses = [member.native_address for member in introducible(members)]
    return tuple(address for address in addresses if len(address) <= ADDRESS_BYTES_MAX)[:ADDRESSES_MAX]


def introducible(members: Iterable[MemberRecord]) -> list[MemberRecord]:
    """Returns the members to list for a new node, voters first: one of them is the leader and will dial it first.

    Members that are being removed come last. They may be the only ones still running, in which case they stay until the
    new node is a voter.
    """
    serving = [member for member in members if member.state in (MemberState.ACTIVE, MemberState.REMOVING)]
    return sorted(
        serving,
        key=lambda member: (
            member.state is MemberState.REMOVING,
            member.role is not MemberRole.VOTER,
            member.node,
        ),
    )
