"""Enforces, on one HSM node, that M of N officers approve administrative requests.

The client announces a request and gets a challenge. The officers sign the challenge, and the client submits their
signatures. The node then lets that client send that request once. Challenges exist only in this node's memory, so
an approval is worthless at another node and after a restart.

Every request from an officer's connection needs approval, except the requests in `EXEMPT`. The holder of the CA's key
could also sign a membership record or a KMIP certificate, and present it over another kind of connection.
`check_introduction` and `check_certificate` prevent that bypass.
"""

import hashlib
from dataclasses import dataclass
from typing import Final

import msgspec
import trio

from keycluster.cluster.crypto.approvals import ApprovalFailed, check_approval, check_quorum, shortfall
from keycluster.cluster.environment import Clock, Entropy
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.approvals import NONCE_BYTES, Challenge, Quorum
from keycluster.cluster.wire.hsm import Done, HsmCode, HsmRefusal, HsmRequest, HsmRole, ListKeys
from keycluster.cluster.wire.hsm_applications import ListCryptoUsers, ListObjects
from keycluster.cluster.wire.hsm_custody import (
    BeginBackup,
    Challenges,
    ConfirmBackup,
    ReadBackup,
    ReadCustody,
    RequestChallenge,
    SetQuorum,
    SubmitApprovals,
)
from keycluster.cluster.wire.hsm_device_keys import ReadDeviceKey
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, MemberFact
from keycluster.cluster.wire.hsm_officer import (
    ALL_ANSWERS,
    ChangeMember,
    DescribeKeys,
    Introduce,
    ReadAccessRecords,
    ReadFacts,
    ReadLog,
    ReadStatus,
    RelayAccessRecords,
    WrapMaskingKey,
)
from keycluster.cluster.wire.hsm_rotation import ContinueRotation, ReadRotation
from keycluster.node.common.hsm_protocol.facts import content_of, supersedes
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.custody.descriptions import describe
from keycluster.node.hsm.custody.quorum_record import stored_quorum
from keycluster.node.hsm.state.certificates import ClientCertificate, Lookup
from keycluster.node.hsm.state.replicated_state import ReplicatedState

EXEMPT: Final = (
    ReadStatus, ReadLog, ReadFacts, DescribeKeys, ListKeys, ListObjects, ListCryptoUsers, ReadCustody, RequestChallenge,
    SubmitApprovals, Introduce, ReadBackup, WrapMaskingKey, ReadAccessRecords, RelayAccessRecords, ReadRotation,
    ContinueRotation, ConfirmBackup, ReadDeviceKey,
)  # fmt: skip
"""The requests that need no approval. `ReadBackup` continues an approved backup, and `WrapMaskingKey` wraps only to the
transport key in an approved member record. `RelayAccessRecords` carries only what a member has approved and signed.
`ContinueRotation` sends masking keys only to the members that the approved rotation has kept. `ConfirmBackup`
ends an approved backup."""
PENDING_MAX: Final = 64
"""The number of challenges that a member remembers. A further one replaces the oldest."""
DESCRIPTION_CHARS_MAX: Final = 8_192

_OFFICER_REQUESTS: Final = {kind.__name__: kind for kind in ALL_ANSWERS if HsmRole.OFFICER in kind.roles}


@dataclass(slots=True)
class _PendingCommand:
    challenge: Challenge
    client_key: bytes
    request_digest: bytes
    deadline: float
    is_approved: bool = False


class QuorumGate:
    """Rejects an administrative request unless M of N officers have signed a challenge for it.

    All methods may raise `HsmRefusal`.
    """

    def __init__(self, state: ReplicatedState, *, clock: Clock, entropy: Entropy) -> None:
        self._state = state
        self._clock = clock
        self._entropy = entropy
        self._pending: dict[bytes, _PendingCommand] = {}

    def admit(self, client: ClientSession, request: HsmRequest) -> None:
        """Raises `HsmRefusal` if a request needs approval by M of N officers and lacks it. Each approval works once."""
        if isinstance(request, Introduce):
            check_introduction(request.record, self._state.store.get)
        if client.role is not HsmRole.OFFICER or not (quorums := self._quorums_for(request)):
            return
        wanted = client.public_key, _digest(request), quorums
        for nonce, pending in self._pending.items():
            if (
                pending.is_approved
                and (pending.client_key, pending.request_digest, pending.challenge.quorums) == wanted
            ):
                del self._pending[nonce]
                _check_deadline(pending)
                return
        raise HsmRefusal(HsmCode.APPROVAL_REQUIRED, f"this command needs approval by {shortfall(quorums, ())}")

    async def challenge(self, client: ClientSession, announced: RequestChallenge) -> Challenges:
        request = _decode(announced)
        quorums = self._quorums_for(request)
        if not quorums:
            return Challenges(None)
        command = describe(request, self._state)
        if len(command) > DESCRIPTION_CHARS_MAX:
            raise HsmRefusal(HsmCode.INVALID, "the request is too large to be shown to the officers")
        valid_s, nonce = quorums[0].valid_s, self._entropy.random_bytes(NONCE_BYTES)
        challenge = Challenge(self._state.me.node, nonce, command, self._clock.wall() // SECOND + valid_s, quorums)
        if len(self._pending) >= PENDING_MAX:
            del self._pending[next(iter(self._pending))]
        deadline = trio.current_time() + valid_s
        self._pending[nonce] = _PendingCommand(challenge, client.public_key, _digest(request), deadline)
        return Challenges(challenge)

    async def submit(self, client: ClientSession, submitted: SubmitApprovals) -> Done:
        pending = self._pending.get(submitted.nonce)
        if pending is None or pending.client_key != client.public_key:
            node = self._state.me.node
            text = f"{node} doesn't know this approval: it was used, is for another member, or predates a restart"
            raise HsmRefusal(HsmCode.NOT_ALLOWED, f"{text}. Run the command again, and collect new approvals")
        _check_deadline(pending)
        request = submitted.request
        if request.cluster_id != self._state.me.cluster_id or pending.challenge not in request.challenges:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the approvals are for another command")
        try:
            for approval in submitted.approvals:
                check_approval(approval, request)
        except ApprovalFailed as error:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, str(error)) from None
        # The quorums of this member's own challenge count, whatever the other challenges claim.
        if missing := shortfall(pending.challenge.quorums, submitted.approvals):
            raise HsmRefusal(HsmCode.NOT_ALLOWED, f"too few approvals: the command still needs {missing}")
        pending.is_approved = True
        return Done()

    def subject_of(self, submitted: SubmitApprovals) -> str:
        """Returns the audit log's text for submitted approvals: the signers' names, and the approved command."""
        pending = self._pending.get(submitted.nonce)
        if pending is None:
            return ""
        signed = {approval.public_key for approval in submitted.approvals}
        names = {
            each.name for quorum in pending.challenge.quorums for each in quorum.officers if each.public_key in signed
        }
        return f"{', '.join(sorted(names))}: {pending.challenge.command}"

    def _quorums_for(self, request: HsmRequest) -> tuple[Quorum, ...]:
        if isinstance(request, EXEMPT):
            return ()
        quorums = [stored_quorum(self._state.store.get)]
        if isinstance(request, SetQuorum):
            try:
                check_quorum(request.quorum)
            except ApprovalFailed as error:
                raise HsmRefusal(HsmCode.INVALID, str(error)) from None
            quorums.append(request.quorum)  # So that a wrong key can't lock the officers out.
        if isinstance(request, BeginBackup) and quorums[0].has_unattended_backups:
            return ()
        if isinstance(request, ChangeMember) and quorums[0].threshold and self._has_no_effect(request.fact):
            return ()
        return tuple(quorum for quorum in quorums if quorum.threshold)

    def _has_no_effect(self, record: Fact) -> bool:
        """Whether a membership record would change nothing, and can therefore be accepted without M-of-N approval."""
        # The record must be identical. An outdated one still needs approval: this node would forward it, and a lagging
        # peer might apply it.
        if record == self._state.store.get(record.kind, record.name):
            return True
        # Removing this node a second time changes nothing, unless it is only suspended and so still has its keys.
        is_own = record.name == self._state.me.node.encode()
        is_erased = self._state.is_removed and not self._state.is_suspended
        return is_own and is_erased and content_of(record, MemberFact).is_removed


def check_introduction(record: Fact, lookup: Lookup) -> None:
    """Keeps a connecting HSM node from bypassing M-of-N approval with the membership record that it presents.

    If approval is on, the record may announce a new address. A record that adds or removes a node, or changes a node's
    keys, raises `HsmRefusal`. Such records are accepted only through an approved command or from a known peer.
    """
    known = lookup(FactKind.MEMBER, record.name)
    if not stored_quorum(lookup).threshold or not supersedes(record, known):
        return
    old, new = None if known is None else content_of(known, MemberFact), content_of(record, MemberFact)
    if old is None or old.is_removed or new.is_removed or new.identity_key != old.identity_key or new.transport_key:
        raise HsmRefusal(HsmCode.NOT_ALLOWED, "this member record hasn't been approved here")


def check_certificate(certificate: ClientCertificate, lookup: Lookup) -> None:
    """Raises `HsmRefusal` if M-of-N approval is on and the cluster has no record of this KMIP client certificate.

    Recording a certificate needs that approval, so the CA's key alone isn't enough to add a client.
    """
    known = lookup(FactKind.OBJECT, certificate.record_name)
    if (known is None or known.content != certificate.der) and stored_quorum(lookup).threshold:
        raise HsmRefusal(HsmCode.NOT_ALLOWED, f"the officers haven't approved certificate {certificate.serial}")


def _check_deadline(pending: _PendingCommand) -> None:
    if trio.current_time() >= pending.deadline:
        raise HsmRefusal(HsmCode.NOT_ALLOWED, "the approval has expired: run the command again")


def _decode(announced: RequestChallenge) -> HsmRequest:
    kind = _OFFICER_REQUESTS.get(announced.operation)
    if kind is None:
        raise HsmRefusal(HsmCode.INVALID, f"the officer has no operation {announced.operation!r}")
    try:
        return msgspec.msgpack.decode(announced.request, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise HsmRefusal(HsmCode.INVALID, f"{announced.operation}: {error}") from None


def _digest(request: HsmRequest) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode((type(request).__name__, request))).digest()
