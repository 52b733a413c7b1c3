"""Applies the commands for the region's nodes and join tokens.

A member's role follows Raft's membership entries, which decide whether a node is a voter or a learner, and when it has
left (`apply_membership`).

If a response has to contain a secret, the outcome is the stored record, in which the secret is sealed. The node that
responds to the caller unseals it. A retry with the same request id therefore returns the same secret, at any node.
"""

import re
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.consensus.membership import placement_allows, wanted_voters
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.iam.sessions import sources_of
from keycluster.cluster.schema.records import SCAN_ROWS, StateWriter, Table, decode_record, delete_rows, store
from keycluster.cluster.schema.region.members import (
    TOKEN_ID_BYTES,
    AdmitMember,
    BeginRemoveMember,
    ForgottenRecord,
    IssueJoinToken,
    JoinTokenRecord,
    MemberRecord,
    MemberRole,
    MemberState,
    NewMember,
    RecoverRegion,
    RegisterHybridKey,
    RevokeJoinToken,
    SetVoters,
    UpdateMemberAddresses,
    load_join_token,
    load_member,
    load_members,
    member_row,
)
from keycluster.cluster.schema.region.rotation import (
    FORMER_AUTHORITIES_MAX,
    Renewal,
    WrapRecord,
    change_rotation,
    load_authority,
    load_generations,
    load_rotation,
    wrap_row,
)
from keycluster.cluster.schema.thefts.records import load_theft
from keycluster.cluster.state_machine.audit.spools import note_removal
from keycluster.cluster.state_machine.multi_region.links import hold_links
from keycluster.cluster.state_machine.region.archive import discard_chain, leave_timeline
from keycluster.cluster.state_machine.region.copies import note_removed_node
from keycluster.cluster.state_machine.region.custody import end_approvals
from keycluster.cluster.state_machine.thefts.declaration import declare, note_shut_out
from keycluster.cluster.state_machine.transition import DOMAIN_KEY_CHANGED, Handlers, Transition, check_field
from keycluster.cluster.types import SECOND, ClusterTime, LogIndex, NodeId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
    ConflictException,
    KMSInternalException,
    NotFoundException,
)

JOIN_TOKEN_NS = 3600 * SECOND
PUBLIC_KEY_BYTES_MAX = 1024
HYBRID_KEY_BYTES = 1216
CERTIFICATE_BYTES_MAX = 8192
CERTIFICATES_MAX = 8
SEALED_BYTES_MAX = 16_384
WRAPPED_BYTES_MAX = 1024
WRAPS_MAX = 64
ADDRESS_CHARACTERS_MAX = 320

NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9_.-]{1,64}", re.ASCII)


def issue_join_token(transition: Transition, body: IssueJoinToken) -> JoinTokenRecord:
    check_field(len(body.token_id) == TOKEN_ID_BYTES, "token id")
    check_field(len(body.secret_sealed) <= SEALED_BYTES_MAX, "token secret")
    check_field(NAME_PATTERN.fullmatch(body.az) is not None, "AZ")
    transition.check_generation(body.secret_sealed)
    if load_join_token(transition.state, body.token_id) is not None:
        raise AlreadyExistsException("The command's join token id is taken")
    _drop_expired_tokens(transition)
    expires = ClusterTime(transition.now + JOIN_TOKEN_NS)
    token = JoinTokenRecord(body.token_id, body.secret_sealed, body.role, body.az, expires)
    if transition.version >= features.JOIN_TOKEN_ISSUERS.since:
        token = replace(token, issued_by=transition.caller.access_key_id)
    if (issuer := transition.access_key) is not None and (issuer.login or issuer.person):
        token = replace(token, sources=sources_of(issuer) or (issuer.person,))
    store(transition.state, Table.JOIN_TOKENS, body.token_id, token)
    return token


def revoke_join_token(transition: Transition, body: RevokeJoinToken) -> None:
    check_field(len(body.token_id) == TOKEN_ID_BYTES, "token id")
    token = load_join_token(transition.state, body.token_id)
    if token is None:
        raise NotFoundException("The join token is unknown, revoked or expired")
    if token.used_by is not None:
        raise ConflictException(f"Node {token.used_by} has joined with this token: remove the node instead")
    transition.state.delete(Table.JOIN_TOKENS, body.token_id)


def revoke_join_tokens_of(transition: Transition, source: str) -> None:
    """Deletes the unused tokens from an access key, a person or a binding, and those that name no issuer."""
    if transition.version < features.JOIN_TOKEN_ISSUERS.since:
        return
    after: bytes | None = None
    while rows := transition.state.scan(Table.JOIN_TOKENS, after=after, limit=SCAN_ROWS):
        for row, stored in rows:
            token = decode_record(stored, JoinTokenRecord)
            if token.used_by is None and (token.issued_by in ("", source) or source in token.sources):
                transition.state.delete(Table.JOIN_TOKENS, row)
        after = rows[-1][0]


def admit_member(transition: Transition, body: AdmitMember) -> MemberRecord:
    """Consumes the join token and stores the new member. The leader then adds the node to Raft's membership.

    A retry for the same node with the same keys gets the same response.
    """
    check_member(body.member)
    state, new = transition.state, body.member
    token = load_join_token(state, body.token_id)
    member = load_member(state, new.node)
    if token is not None and member is not None and token.used_by == new.node and _is_same_node(member, new):
        return member
    if token is None or token.used_by is not None or token.expires <= transition.now:
        raise AccessDeniedException("The join token is unknown, used or expired")
    if (token.role, token.az) != (new.wanted, new.az):
        raise AccessDeniedException("The join token is for another role or AZ")
    if member is not None:
        raise AlreadyExistsException(f"A node {new.node} is or was a member: an id is never given again")
    if body.reads < transition.version:  # The node that received the request hadn't applied the new version yet.
        raise KMSInternalException("The region's version has just risen: try again")
    if new.wanted is MemberRole.VOTER:
        _check_placement(transition, {new.node: new.az})
    store(state, Table.JOIN_TOKENS, body.token_id, replace(token, used_by=new.node))
    if transition.version >= features.HYBRID_WRAPS.since:
        new = replace(new, wraps=())
    return store_member(state, transition.now, new, MemberState.JOINING, None)


def begin_remove_member(transition: Transition, body: BeginRemoveMember) -> admin.RemoveNodeResponse:
    """Starts a member's removal. A node may also be reported as stolen after it has been removed."""
    member, response = load_member(transition.state, body.node), admin.RemoveNodeResponse()
    if member is not None and body.stolen:
        check_may_replace_authorities(transition)
        # A repetition declares no further theft, which would make the operator rotate every key again.
        if transition.version >= features.THEFTS.since and not (member.is_stolen and load_theft(transition.state)):
            response = admin.RemoveNodeResponse(theft=declare(transition, body.node).number)
        member = replace(member, is_stolen=True)
        _put_member(transition.state, member)
        delete_rows(transition.state, Table.JOIN_TOKENS)  # The stolen node can unseal their secrets.
        if member.state is MemberState.REMOVED:
            _shut_out(transition.state, member)
            return response
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    if member.state is MemberState.REMOVING:
        return response
    if member.wanted is MemberRole.VOTER:
        _check_placement(transition, {body.node: None})
    if member.role is None:
        # The node is in no applied membership. If one that contains it is in flight, the leader removes it again.
        _remove(transition.state, member)
    else:
        _put_member(transition.state, replace(member, state=MemberState.REMOVING))
    return response


def set_voters(transition: Transition, body: SetVoters) -> None:
    check_field(bool(body.nodes) and all(map(NAME_PATTERN.fullmatch, body.nodes)), "list of voters")
    members = {one.node: one for one in load_members(transition.state) if one.state is not MemberState.REMOVED}
    for node in body.nodes:
        if node not in members:
            raise NotFoundException(f"There is no node {node}")
        if members[node].state is not MemberState.ACTIVE:
            raise ConflictException(f"Node {node} is still joining, or is being removed")
    if not placement_allows({node: members[node].az for node in body.nodes}):
        raise ConflictException("With voters in three or more AZs, none may hold a majority of them")
    for member in members.values():
        wanted = MemberRole.VOTER if member.node in body.nodes else MemberRole.LEARNER
        if wanted is not member.wanted:
            _put_member(transition.state, replace(member, wanted=wanted))


def update_member_addresses(transition: Transition, body: UpdateMemberAddresses) -> None:
    _check_addresses(body)
    member = load_member(transition.state, body.node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    updated = replace(
        member,
        peer_address=body.peer_address,
        native_address=body.native_address,
        aws_address=body.aws_address,
    )
    _put_member(transition.state, updated)


def register_hybrid_key(transition: Transition, body: RegisterHybridKey) -> None:
    check_field(len(body.public_key) == HYBRID_KEY_BYTES, "hybrid key")
    # Once registered, the member is assumed to hold every generation.
    if body.generation != transition.region.generation:
        raise KMSInternalException(DOMAIN_KEY_CHANGED)
    member = load_member(transition.state, body.node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    _put_member(transition.state, replace(member, hybrid_key=body.public_key))


def recover_region(transition: Transition, body: RecoverRegion) -> None:
    """Removes all members but the survivor. The membership entry that follows makes it the only voter."""
    state = transition.state
    survivor = load_member(state, body.node)
    if survivor is None or survivor.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {body.node}")
    for member in list(load_members(state)):
        if member.state is not MemberState.REMOVED and member.node != body.node:
            forgotten = ForgottenRecord(
                member.node, member.identity_key, member.peer_address, survivor=body.node, since=transition.now
            )
            store(state, Table.FORGOTTEN, member_row(member.node), forgotten)
            _remove(state, member)
    _put_member(state, replace(survivor, wanted=MemberRole.VOTER, state=MemberState.ACTIVE))
    hold_links(state)
    # Custody rule C5: writes that the survivor lacks may have used an approval or a token.
    end_approvals(state)
    if transition.version >= features.JOIN_TOKEN_ISSUERS.since:
        delete_rows(state, Table.JOIN_TOKENS)
    # The entry before this command is the survivor's too: it begins its term.
    leave_timeline(transition, after=LogIndex(transition.index - 2), keeps_watching=True)
    discard_chain(transition, needs_timeline=True)  # The archive may have other entries at the survivor's next indexes.


def apply_membership(state: StateWriter, membership: Membership) -> None:
    """Sets each member's role from Raft's newest applied membership. Members that have left it become REMOVED."""
    for member in list(load_members(state)):
        if member.state is MemberState.REMOVED:
            continue
        role = _role(member.node, membership)
        if role is None and member.role is not None:
            _remove(state, member)
        elif role is not member.role:
            entered = member.state is MemberState.JOINING
            _put_member(state, replace(member, role=role, state=MemberState.ACTIVE if entered else member.state))


def _is_same_node(member: MemberRecord, new: NewMember) -> bool:
    return (member.identity_key, member.wrap_key) == (new.identity_key, new.wrap_key)


def _drop_expired_tokens(transition: Transition) -> None:
    """Deletes expired join tokens.

    A used token is kept until it expires, because the node that it admitted may have lost the response and retry.
    """
    for row, token in transition.state.scan(Table.JOIN_TOKENS, limit=SCAN_ROWS):
        if decode_record(token, JoinTokenRecord).expires <= transition.now:
            transition.state.delete(Table.JOIN_TOKENS, row)


def _role(node: NodeId, membership: Membership) -> MemberRole | None:
    if membership.is_voter(node):
        return MemberRole.VOTER
    return MemberRole.LEARNER if membership.is_learner(node) else None


def _remove(state: StateWriter, member: MemberRecord) -> None:
    """Erases the node's keys and the domain keys wrapped to it. The row stays, so that its id is never reused."""
    note_removed_node(state, member)
    removed = replace(
        member,
        identity_key=b"",
        wrap_key=b"",
        certificates=(),
        state=MemberState.REMOVED,
        role=None,
        hybrid_key=b"",
    )
    _put_member(state, removed)
    note_removal(state, member)
    _shut_out(state, member)
    for generation in load_generations(state):
        wrap = wrap_row(generation.number, member.node)
        if state.get(Table.WRAPS, wrap) is not None:
            state.delete(Table.WRAPS, wrap)


def check_may_replace_authorities(transition: Transition) -> None:
    """Denies an access key with the scope `daily` a replacement of the CAs' keys that would drop a cross-certificate.

    Otherwise its thief repeats the replacement until no client trusts the region, and so no operator can stop them.
    """
    caller, state = transition.access_key, transition.state
    if transition.version < features.BOUNDED_CA_REPLACEMENTS.since or caller is None or not caller.scope:
        return
    authority = load_authority(state, "client")
    done = 0 if authority is None else len(authority.former)
    # Each stolen member causes a replacement when its removal ends, which may be after many further requests.
    removals = sum(one.is_stolen and one.state is not MemberState.REMOVED for one in load_members(state))
    if done + removals + (load_rotation(state).renewal_due is Renewal.REPLACE) >= FORMER_AUTHORITIES_MAX:
        raise AccessDeniedException(
            f"The region keeps {FORMER_AUTHORITIES_MAX} cross-certificates, so another replacement of the CAs' keys "
            "would cut off clients with the oldest CA file. That needs an access key with the scope all. A node can "
            "be removed now, and reported as stolen later"
        )


def _shut_out(state: StateWriter, member: MemberRecord) -> None:
    """Schedules a new domain key that the removed member never had, and new CA keys too if it was stolen."""
    change_rotation(state, generation_due=True)
    if member.is_stolen:
        change_rotation(state, renewal_due=Renewal.REPLACE)
        note_shut_out(state)


def store_member(
    state: StateWriter, now: ClusterTime, new: NewMember, phase: MemberState, role: MemberRole | None
) -> MemberRecord:
    member = MemberRecord(
        node=new.node,
        az=new.az,
        wanted=new.wanted,
        identity_key=new.identity_key,
        wrap_key=new.wrap_key,
        certificates=new.certificates,
        peer_address=new.peer_address,
        native_address=new.native_address,
        aws_address=new.aws_address,
        state=phase,
        role=role,
        admitted=now,
    )
    _put_member(state, member)
    for generation, wrapped in new.wraps:
        store(state, Table.WRAPS, wrap_row(generation, new.node), WrapRecord(generation, new.node, wrapped))
    return member


def _put_member(state: StateWriter, member: MemberRecord) -> None:
    store(state, Table.MEMBERS, member_row(member.node), member)


def _check_placement(transition: Transition, change: dict[NodeId, str | None]) -> None:
    if not placement_allows(wanted_voters(load_members(transition.state)), change):
        raise ConflictException(
            "With voters in three or more AZs none may hold a majority of them, and the last voter can't be removed: "
            "first add voters in other AZs"
        )


def check_member(new: NewMember) -> None:
    check_field(NAME_PATTERN.fullmatch(new.node) is not None, "node id")
    check_field(NAME_PATTERN.fullmatch(new.az) is not None, "AZ")
    check_field(1 <= len(new.identity_key) <= PUBLIC_KEY_BYTES_MAX, "identity key")
    check_field(1 <= len(new.wrap_key) <= PUBLIC_KEY_BYTES_MAX, "wrap key")
    check_field(len(new.certificates) <= CERTIFICATES_MAX, "certificates")
    check_field(all(len(certificate) <= CERTIFICATE_BYTES_MAX for certificate in new.certificates), "certificate")
    check_field(len(new.wraps) <= WRAPS_MAX, "wraps")
    for generation, wrapped in new.wraps:
        check_field(1 <= generation < 2**32 and len(wrapped) <= WRAPPED_BYTES_MAX, "wrap")
    _check_addresses(new)


def _check_addresses(of: NewMember | UpdateMemberAddresses) -> None:
    for address in (of.peer_address, of.native_address, of.aws_address):
        check_field(len(address) <= ADDRESS_CHARACTERS_MAX, "address")


HANDLERS: Final[Handlers] = {
    IssueJoinToken: issue_join_token,
    RevokeJoinToken: revoke_join_token,
    BeginRemoveMember: begin_remove_member,
    SetVoters: set_voters,
    AdmitMember: admit_member,
    UpdateMemberAddresses: update_member_addresses,
    RegisterHybridKey: register_hybrid_key,
    RecoverRegion: recover_region,
}
