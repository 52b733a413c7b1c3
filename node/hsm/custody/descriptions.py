"""Describes an administrative request for M-of-N approval.

The approving officers sign the description, so the description must state every effect of the request.
"""

from contextlib import suppress
from datetime import UTC, datetime

from msgspec.structs import asdict

from keycluster.cluster.crypto.approvals import fingerprint
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.approvals import Quorum
from keycluster.cluster.wire.hsm import DeleteKey, HsmRequest
from keycluster.cluster.wire.hsm_applications import DeleteCryptoUser, DeleteObject, SetCryptoUser
from keycluster.cluster.wire.hsm_custody import BeginBackup, RecoveryKeyFact, SetBackupStore, SetQuorum, SetRecoveryKey
from keycluster.cluster.wire.hsm_device_keys import AdoptDeviceKey
from keycluster.cluster.wire.hsm_facts import Fact, MemberFact
from keycluster.cluster.wire.hsm_officer import ChangeMember, DeleteUser, RecordCertificate, SetPassword
from keycluster.cluster.wire.hsm_rotation import (
    DIGEST_BYTES,
    BeginRotation,
    KeepSuspendedKeys,
    Rotation,
    SettleSetAsideKeys,
)
from keycluster.node.common.hsm_protocol.facts import content_of, is_suspension
from keycluster.node.hsm.custody.recovery_key import stored_recovery_key
from keycluster.node.hsm.custody.rotation import check_rotation
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.replicated_state import ReplicatedState


def describe(request: HsmRequest, state: ReplicatedState) -> str:  # noqa: PLR0912  # A case for each request.
    """Describes a request in one line without secrets, for the officers who approve it.

    Raises `RecordRefused` if the request contains a malformed record.
    """
    match request:
        case ChangeMember(fact):
            text = _member_change(fact, state)
        case SetPassword(user):
            text = f"create the user or KMIP client {user!r}, or reset its password and unlock it"
        case DeleteUser(user):
            text = f"delete the user or KMIP client {user!r}"
        case SetCryptoUser(user, _, is_new):
            text = f"create the crypto user {user!r}" if is_new else f"reset the password of the crypto user {user!r}"
        case DeleteCryptoUser(user, with_objects, force):
            text = f"delete the crypto user {user!r}" + (" and DESTROY all its keys" if with_objects else "")
            text += ", even those marked as undestroyable" if force else ""
        case DeleteKey(key):
            text = f"DESTROY the key {key.hex()}"
        case DeleteObject(name, force):
            text = f"DESTROY the application key or certificate {_object(name, state)}"
            text += ", even if it is marked as undestroyable" if force else ""
        case RecordCertificate(certificate):
            text = _certificate(certificate)
        case SetRecoveryKey(fact):
            text = _new_recovery_key(fact)
        case BeginBackup():
            text = f"back up all keys to {_recovery_key(stored_recovery_key(state.store.get))}"
        case SetBackupStore(""):
            text = "turn automatic backups OFF"
        case SetBackupStore(place, keep_days):
            recipient = _recovery_key(stored_recovery_key(state.store.get))
            text = f"store all automatic backups in {place!r}, for {recipient} and later ones, "
            text += f"and DELETE those there after {keep_days} days"
        case BeginRotation():
            text = _rotation(request, state)
        case SettleSetAsideKeys(keep):
            keys = f"the keys that {state.me.node} has set aside"
            text = f"keep {keys}, which the retired CA may have planted" if keep else f"DESTROY {keys}"
        case KeepSuspendedKeys(node):
            text = f"keep the keys that only the removed member {node!r} has, which it may have planted"
        case AdoptDeviceKey(device_key):
            text = f"make all key store keys need the device key {device_key}: if it is lost, their data is LOST"
        case SetQuorum(quorum):
            text = _quorum(quorum, stored_recovery_key(state.store.get))
        case _:
            text = _by_fields(request)
    return text


def _member_change(fact: Fact, state: ReplicatedState) -> str:
    node, member = fact.name.decode(errors="replace"), content_of(fact, MemberFact)
    if is_suspension(fact):
        return f"remove the member {node!r}, which keeps its copy of all keys"
    if member.is_removed:
        return f"remove the member {node!r}, and DESTROY its copy of all keys"
    place = f"{node!r} in AZ {member.az!r} at {member.address!r}"
    _, known = state.members().get(NodeId(node), (None, None))
    if (
        known is not None
        and not known.is_removed
        and known.identity_key == member.identity_key
        and not member.transport_key
    ):
        return f"record the new address of the member {place}"
    keys = fingerprint(member.identity_key + member.transport_key)
    return f"admit the member {place}, with the key fingerprint {keys}: it gets EVERY KEY"


def _rotation(request: BeginRotation, state: ReplicatedState) -> str:
    check_rotation(request, state)
    rotation = content_of(request.rotation, Rotation)
    members = {NodeId(fact.name.decode()): content_of(fact, MemberFact) for fact in request.members}
    kept = ", ".join(f"{node} (key {fingerprint(m.identity_key)})" for node, m in members.items() if not m.is_removed)
    removed = ", ".join(node for node in state.azs() if members[node].is_removed)
    absent = ", ".join(node for node, m in members.items() if not m.is_removed and node not in rotation.present)
    certificates = len(rotation.certificates) // DIGEST_BYTES
    renew_by = datetime.fromtimestamp(rotation.renew_by_s, UTC)
    parts = [
        f"replace the CA by {fingerprint(rotation.ca)}, and give new masking keys to {kept}",
        *([f"remove {removed}, and DESTROY their copies of all keys"] if removed else []),
        *([f"discard the updates that {absent} accept until they reconnect"] if absent else []),
        f"keep {len(rotation.regions)} regions connected",
        f"accept {certificates} earlier client certificates until {renew_by:%Y-%m-%d %H:%M} UTC"
        if rotation.renew_by_s
        else "accept no earlier client certificate",
        _new_recovery_key(request.recovery_key),
    ]
    return "; ".join(parts)


def _object(name: bytes, state: ReplicatedState) -> str:
    stored = state.objects.by_name.get(name)
    if stored is None or stored.content is None or stored.attributes is None:
        return name.hex()
    return f"{name.hex()}, {stored.attributes.label!r} of {stored.content.owner!r}"


def _certificate(der: bytes) -> str:
    with suppress(ValueError):
        certificate = ClientCertificate.read(der)
        limit = "" if certificate.operations is None else f", only for {list(certificate.operations)}"
        pairs = ", whose new private keys are EXTRACTABLE" if certificate.extractable_pairs else ""
        return f"accept the client certificate {certificate.serial} of {certificate.name!r}{limit}{pairs}"
    return "accept a client certificate that can't be parsed"


def _recovery_key(key: RecoveryKeyFact | None) -> str:
    if key is None:
        return "a recovery key that isn't set yet"
    return f"the recovery key {recovery_key_id(key.file_public_key)} ({key.threshold} of {key.shares} shares)"


def _new_recovery_key(fact: Fact) -> str:
    return f"encrypt backups to {_recovery_key(content_of(fact, RecoveryKeyFact))}, whose holders get every key"


def _quorum(quorum: Quorum, recovery_key: RecoveryKeyFact | None) -> str:
    if not quorum.threshold:
        return "turn quorum approval OFF"
    officers = ", ".join(f"{each.name} (key {fingerprint(each.public_key)})" for each in quorum.officers)
    backups = f", except for backups to {_recovery_key(recovery_key)}" if quorum.has_unattended_backups else ""
    return f"require approval within {quorum.valid_s} s by {quorum.threshold} of {officers}{backups}"


def _by_fields(request: HsmRequest) -> str:
    fields = {name: value for name, value in asdict(request).items() if name != "password"}
    shown = (f"{name}={value.hex() if isinstance(value, bytes) else repr(value)}" for name, value in fields.items())
    return f"{type(request).__name__} {' '.join(shown)}".strip()
