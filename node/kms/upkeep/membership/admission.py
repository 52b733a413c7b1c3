"""The region's side of a join: checks the join token and admits the new node (security.md, 8).

An unknown, expired or used token and an invalid proof all produce the same error. Once the joiner has proved that it
holds a valid token, errors name their specific cause.

The token is checked here under a lease, and again by `apply`. If two nodes receive requests with the same token
concurrently, only one new node is admitted.
"""

import hmac
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.schema.commands import encode_command, region_caller
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.members import (
    AdmitMember,
    JoinTokenRecord,
    MemberRecord,
    MemberRole,
    NewMember,
    load_join_token,
    load_member,
    load_members,
)
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.schema.region.rotation import load_authority, load_generations
from keycluster.cluster.state_machine.region.members import NAME_PATTERN
from keycluster.cluster.types import ClusterTime, NodeId, WallTime
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    ConflictException,
    DependencyTimeoutException,
    KMSInternalException,
    ValidationException,
)
from keycluster.node.common.identity.pki import (
    AuthorityName,
    CertificateRefused,
    is_issued_by,
    is_signed_by_node_key,
    issue_certificate,
)
from keycluster.node.common.seals.sealing import Contact, NodeSecrets, wrap_info
from keycluster.node.common.settings.addresses import AddressMalformed, split_address
from keycluster.node.kms.upkeep.backup.own_keys import find_key
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.peer_link import LeaseTiming
from keycluster.node.kms.upkeep.identity.certificates import open_authority
from keycluster.node.kms.upkeep.membership.join_messages import (
    VERSION,
    Admission,
    JoinMalformed,
    JoinRequest,
    Preview,
    PreviewRequest,
    answer,
    is_question_proven,
    read_preview_request,
    read_question,
)
from keycluster.node.kms.upkeep.membership.join_token import (
    SECRET_BYTES,
)
from keycluster.node.kms.upkeep.membership.shared_settings import SharedSettings
from keycluster.node.kms.upkeep.membership.token_issue import introducible

CONTACTS_MAX = 15
"""Maximum number of members listed in a join response, voters first. This covers any reasonable region and fits in one
pre-login frame."""

TOKEN_REFUSED = "The join token is not valid for this node"  # noqa: S105


class _TokenUse(Enum):
    FRESH = "the token admits this node"
    REPEATED = "the token has admitted this very node: its answer was lost"


@dataclass(frozen=True, slots=True)
class Admitter:
    """Handles join requests on one node. `secrets` returns the node's current secrets."""

    secrets: Callable[[], NodeSecrets]
    consensus: Consensus
    entropy: Entropy
    timing: LeaseTiming
    shared: Callable[[], SharedSettings] = SharedSettings

    async def admit(self, question: bytes, *, source: str) -> bytes:
        """Admits the requesting node and returns the response once every serving node has applied the admission (rule
        L5). A request for a preview only reads. Raises KmsError.

        The server must set the deadline. `source` is the request's source address, which is recorded in the command's
        caller.
        """
        if not self.consensus.may_serve():
            raise DependencyTimeoutException("This node has no lease and may be out of date: try another node")
        now = self.consensus.cluster_time()
        if now is None:
            raise DependencyTimeoutException("This node doesn't know the region's time yet: try another node")
        view = self.consensus.view
        if request := read_preview_request(question):
            return self._preview(question, request, view=view, now=now)
        seen = view.applied_index
        prepared = prepare_admission(
            question, view=view, secrets=self.secrets(), entropy=self.entropy, now=now, timing=self.timing
        )
        if prepared.command is None:
            await self.consensus.settled(seen)  # A retry's response also waits until the admission is settled (L5).
        else:
            caller = region_caller(f"{self.secrets().node} for {source}")
            outcome = await self.consensus.propose(encode_command(prepared.command, caller))
            error = outcome.error()
            if error is not None:
                raise error
        return prepared.answer

    def _preview(self, question: bytes, request: PreviewRequest, *, view: StateReader, now: ClusterTime) -> bytes:
        secrets = self.secrets()
        token, secret = _proven_token(
            question, request.token_id, view=view, keyring=secrets.keyring(), secrets=secrets, now=now
        )
        if token.used_by is not None:
            raise AccessDeniedException(TOKEN_REFUSED)
        _check_own_certificates(view, secrets)
        names = itertools.chain([request.node], (f"{request.node[:56]}-{number}" for number in itertools.count(2)))
        shared = self.shared()
        preview = Preview(
            region=secrets.region,
            az=token.az,
            role=token.role,
            node=next(name for name in names if load_member(view, NodeId(name)) is None),
            client_ca=secrets.client_ca,
            peer_addresses=tuple(known.peer_address for known in introducible(load_members(view)))[:CONTACTS_MAX],
            settings=shared.settings,
            variables=shared.variables,
            has_key=find_key(view, request.key) is not None,
        )
        return _prepare(None, preview, question, secret, secrets).answer


@dataclass(frozen=True, slots=True)
class PreparedAdmission:
    """The command that admits a node, and the response to send once the command is applied."""

    command: AdmitMember | None
    """None if the node is already admitted and this request is a retry."""
    answer: bytes = field(repr=False)


def prepare_admission(
    question: bytes, *, view: StateReader, secrets: NodeSecrets, entropy: Entropy, now: ClusterTime, timing: LeaseTiming
) -> PreparedAdmission:
    """Checks the token and prepares the joiner's certificates and wrapped domain keys. Raises KmsError. Never waits.

    Takes about 1 ms, for two signatures and one wrap per generation. Only a joiner that has proved that it holds a
    token's secret can cause this work.
    """
    try:
        request = read_question(question)
    except JoinMalformed as malformed:
        raise ValidationException(f"The join is malformed: {malformed}") from None
    keyring = secrets.keyring()
    secret, standing = _check_token(question, request, view=view, keyring=keyring, secrets=secrets, now=now)
    version = region_version(view)
    if request.version < version:
        raise ValidationException(
            f"The region is in version {version}, which the new node doesn't support: install a newer release on it"
        )
    if request.region != secrets.region:
        raise ValidationException(f"This is region {secrets.region}, the new node is configured for {request.region}")
    if request.timing != timing:  # Members with different timing would close its streams (peer_link.py).
        raise ValidationException("lease_ms and election_ms must match those of the region's other nodes")
    _check_own_certificates(view, secrets)
    member = load_member(view, request.node)
    if member is not None and (standing is _TokenUse.REPEATED or _is_admitted_so(member, request)):
        _check_private_key(member, request)
        is_certified = is_issued_by(member.certificates[0], secrets.peer_ca)
        again = member if is_certified else _new_member(request, view=view, keyring=keyring, entropy=entropy, now=now)
        return _prepare(None, _admission(again, request, view, secrets, entropy), question, secret, secrets)
    if member is not None:
        raise ConflictException(f"A node {request.node} is or was a member: an id is never given again")
    admitted = _new_member(request, view=view, keyring=keyring, entropy=entropy, now=now)
    admission = _admission(admitted, request, view, secrets, entropy)
    return _prepare(AdmitMember(request.token_id, admitted, request.version), admission, question, secret, secrets)


def _check_private_key(member: MemberRecord, request: JoinRequest) -> None:
    """Raises AccessDeniedException unless the member itself has sent this repeated join.

    A repeated join writes nothing, so it leaves no custody record, and uses up no token. Without this check, anyone
    with a used token and the member's public keys could have the domain keys wrapped to an `answer_key` of their own.
    """
    if not is_signed_by_node_key(member.identity_key, request.signature, request.signed_content):
        raise AccessDeniedException(TOKEN_REFUSED)


def _check_own_certificates(view: StateReader, secrets: NodeSecrets) -> None:
    authority = load_authority(view, AuthorityName.CLIENT)
    if authority is None or authority.certificate != secrets.client_ca:
        raise DependencyTimeoutException("This node is renewing its certificates: try another node")


def _check_token(
    question: bytes,
    request: JoinRequest,
    *,
    view: StateReader,
    keyring: Keyring,
    secrets: NodeSecrets,
    now: ClusterTime,
) -> tuple[bytes, _TokenUse]:
    """Returns the token's secret and whether the joining node has used the token before.

    Raises AccessDeniedException.
    """
    token, secret = _proven_token(question, request.token_id, view=view, keyring=keyring, secrets=secrets, now=now)
    if token.used_by is not None:
        member = load_member(view, request.node)
        if token.used_by != request.node or member is None or not _is_same_node(member, request):
            raise AccessDeniedException(TOKEN_REFUSED)
    if mismatch := token_mismatch(token_az=token.az, token_role=token.role, az=request.az, role=request.role):
        raise AccessDeniedException(mismatch)
    return secret, _TokenUse.FRESH if token.used_by is None else _TokenUse.REPEATED


def token_mismatch(*, token_az: str, token_role: MemberRole, az: str, role: MemberRole) -> str | None:
    """Returns the error for a node whose AZ or role isn't its join token's, or None."""
    if (token_az, token_role) == (az, role):
        return None
    option = "" if role is MemberRole.VOTER else f" --node-role {role.value}"
    return (
        f"The join token admits a {token_role.value} in AZ {token_az}, but this node is a {role.value} in AZ {az}: "
        f"correct the node's settings, or run `keycluster node create-token --az {az}{option}`"
    )


def _proven_token(
    question: bytes, token_id: bytes, *, view: StateReader, keyring: Keyring, secrets: NodeSecrets, now: ClusterTime
) -> tuple[JoinTokenRecord, bytes]:
    """Returns an unexpired token and its secret, if the joiner's proof verifies. Raises AccessDeniedException."""
    token = load_join_token(view, token_id)
    secret = _token_secret(token, keyring)
    proven = is_question_proven(
        question, secret=secret or bytes(SECRET_BYTES), server_certificate=secrets.native_certificate
    )
    if token is None or secret is None or not proven or token.expires <= now:
        raise AccessDeniedException(TOKEN_REFUSED)
    return token, secret


def _token_secret(token: JoinTokenRecord | None, keyring: Keyring) -> bytes | None:
    if token is None:
        return None
    try:
        return open_secret(keyring, Purpose.JOIN_TOKEN, token.secret_sealed, owner=token.token_id)
    except GenerationUnknown:
        raise DependencyTimeoutException("This node lacks one of the region's domain keys: try another node") from None
    except TokenInvalid:
        return None


def _is_admitted_so(member: MemberRecord, request: JoinRequest) -> bool:
    """Whether the node was already admitted with the same keys, role and AZ.

    If so, the response was lost and the node is retrying with another token, perhaps because the first one expired.
    """
    return _is_same_node(member, request) and (member.wanted, member.az) == (request.role, request.az)


def _is_same_node(member: MemberRecord, request: JoinRequest) -> bool:
    """Whether the join request has the same public keys as `member`. Never true for a removed member, whose keys are
    erased."""
    same_identity = hmac.compare_digest(member.identity_key, request.peer_public_key)
    return same_identity and hmac.compare_digest(member.wrap_key, request.wrap_public_key)


def _new_member(
    request: JoinRequest,
    *,
    view: StateReader,
    keyring: Keyring,
    entropy: Entropy,
    now: ClusterTime,
) -> NewMember:
    if NAME_PATTERN.fullmatch(request.node) is None:  # Validate the name before it goes into a certificate.
        raise ValidationException("The new node's name must be 1 to 64 letters, digits, or any of _ . -")
    try:
        peer_host, native_host, aws_host = (
            _reachable_host(address) for address in (request.peer_address, request.native_address, request.aws_address)
        )
        certificates = tuple(
            issue_certificate(
                open_authority(view, name, keyring),
                node=request.node,
                public_key=public_key,
                hosts=hosts,
                entropy=entropy,
                now=WallTime(now),
            )
            for name, public_key, hosts in (
                (AuthorityName.PEER, request.peer_public_key, (peer_host,)),
                (AuthorityName.CLIENT, request.native_public_key, (native_host, aws_host)),
            )
        )
    except (AddressMalformed, CertificateRefused) as error:
        raise ValidationException(f"The new node's configuration: {error}") from None
    return NewMember(
        node=request.node,
        az=request.az,
        wanted=request.role,
        identity_key=request.peer_public_key,
        wrap_key=request.wrap_public_key,
        certificates=certificates,
        peer_address=request.peer_address,
        native_address=request.native_address,
        aws_address=request.aws_address,
        wraps=(),  # Wrapped keys go only to the joiner: anything in the log reaches every disk.
    )


def _reachable_host(address: str) -> str:
    """Returns the host of an address that other nodes will dial. Raises `AddressMalformed`."""
    host, port = split_address(address)
    if port == 0:
        raise AddressMalformed(f"{address!r} has no port")
    return host


def _admission(
    member: NewMember | MemberRecord, request: JoinRequest, view: StateReader, secrets: NodeSecrets, entropy: Entropy
) -> Admission:
    return Admission(
        version=VERSION,
        peer_certificate=member.certificates[0],
        native_certificate=member.certificates[1],
        peer_ca=secrets.peer_ca,
        client_ca=secrets.client_ca,
        wraps=_wraps(member.node, request.answer_key, view, secrets, entropy),
        contacts=tuple(
            Contact(known.node, known.identity_key, known.peer_address)
            for known in introducible(load_members(view))
            if known.node != member.node
        )[:CONTACTS_MAX],
    )


def _prepare(
    command: AdmitMember | None, response: Admission | Preview, question: bytes, secret: bytes, secrets: NodeSecrets
) -> PreparedAdmission:
    try:
        payload = answer(response, question=question, secret=secret, server_certificate=secrets.native_certificate)
    except JoinMalformed as error:
        raise KMSInternalException("", detail=str(error)) from None
    return PreparedAdmission(command=command, answer=payload)


def _wraps(
    node: NodeId, to: bytes, view: StateReader, secrets: NodeSecrets, entropy: Entropy
) -> tuple[tuple[int, bytes], ...]:
    """Wraps each of this node's domain key generations to the joiner's key, except retired ones."""
    oldest = load_generations(view)[0].number
    try:
        return tuple(
            (number, entropy.wrap(key, to=to, info=wrap_info(secrets.region, number, node)))
            for number, key in secrets.generations
            if number >= oldest
        )
    except WrapError as error:
        raise ValidationException(f"The new node's wrap key: {error}") from None
