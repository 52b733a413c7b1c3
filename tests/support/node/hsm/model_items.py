"""The things that the cluster's state-machine test creates and revokes, and how to find them at a member."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from keycluster.cluster.wire.hsm import KMS_USER, Content, Decrypt, DeleteKey, HsmCode, HsmRefusal, HsmRequest, HsmRole
from keycluster.cluster.wire.hsm_applications import DeleteCryptoUser, DeleteObject, LogInCryptoUser, ShareKey, UseKey
from keycluster.cluster.wire.hsm_facts import FactKind, ShareFact
from keycluster.cluster.wire.hsm_mechanisms import Mechanism
from keycluster.cluster.wire.hsm_mechanisms import Operation as KeyOperation
from keycluster.cluster.wire.hsm_officer import RevokeCertificate
from keycluster.node.common.hsm_protocol.facts import KMIP_OBJECT, content_of
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.kmip.attributes import STRICTER
from keycluster.node.hsm.kmip.shared_objects import SharedObjects, VersionStep
from keycluster.node.hsm.kmip.spec import Operation, ResultReason, RevocationReason, Tag
from keycluster.node.hsm.kmip.spec import State as KmipState
from keycluster.node.hsm.kmip.ttlv import boolean, date, enumeration, structure, text
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.certificates import SERIAL_PREFIX, ClientCertificate
from keycluster.node.hsm.state.restriction_records import Permission
from tests.support.node.hsm.applications import PASSWORD
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, named

NONCE = bytes(12)


def region_at(node: HsmNode) -> ClientSession:
    """Returns a region's session. The CA's own certificate stands for one that this CA has issued."""
    user = node.users.find(KMS_USER)
    return ClientSession("region", b"", "", HsmRole.USER, KMS_USER, epoch=user.epoch, certificate=node.sharing.chain.ca)


def session_of(certificate: ClientCertificate) -> ClientSession:
    """Returns a crypto user's session after its first login."""
    user = certificate.name.split("/")[1]
    return ClientSession(
        certificate.name, b"", "", HsmRole.CRYPTO_USER, user, 1, serial=certificate.serial, certificate=certificate.der
    )


async def succeeds(node: HsmNode, client: ClientSession, request: HsmRequest) -> bool:
    return not isinstance(await node.commands.carry_out(replace(client), request, b""), HsmRefusal)


class State(Enum):
    LIVE = auto()
    REVOKING = auto()
    """A revocation was sent but not acknowledged, so either outcome is right."""
    REVOKED = auto()


@dataclass
class Item(ABC):
    state: State = field(default=State.LIVE, kw_only=True)

    def is_held_by(self, node: HsmNode) -> bool:
        """Whether the member's disk has the acknowledged state."""
        may_be_revoked, may_be_live = self.state is not State.LIVE, self.state is not State.REVOKED
        return (may_be_revoked and self.is_revoked_at(node)) or (may_be_live and self.is_at(node))

    @abstractmethod
    def is_at(self, node: HsmNode) -> bool: ...

    @abstractmethod
    def is_revoked_at(self, node: HsmNode) -> bool: ...

    @abstractmethod
    async def is_served(self, node: HsmNode) -> bool: ...

    async def revoke(self, node: HsmNode) -> bool:
        """Revokes it as its owner, if that can. Returns whether the member acknowledged that."""
        return False

    def officers_revocation(self) -> HsmRequest | None:
        return None


@dataclass
class Key(Item):
    """A key of a custom key store."""

    name: bytes
    ciphertext: bytes = b""

    def is_at(self, node):
        return self.name in node.sharing.keys

    def is_revoked_at(self, node):
        return node.sharing.store.get(FactKind.KEY_DELETED, self.name) is not None

    async def is_served(self, node):
        [answer] = await node.commands.use(region_at(node), [Decrypt(self.name, self.ciphertext, b"")], [b""])
        is_served = isinstance(answer, Content)
        assert answer.content == self.name if is_served else answer.code is HsmCode.KEY_NOT_FOUND, answer
        return is_served

    async def revoke(self, node):
        return await succeeds(node, region_at(node), DeleteKey(self.name))

    def officers_revocation(self):
        return DeleteKey(self.name)


@dataclass
class KmipObject(Item):
    uid: str
    content: object = None

    def is_at(self, node):
        return node.sharing.store.get(FactKind.OBJECT, KMIP_OBJECT + self.uid.encode()) is not None

    def is_revoked_at(self, node):
        fact = node.sharing.store.get(FactKind.OBJECT, KMIP_OBJECT + self.uid.encode())
        return fact is not None and fact.version > VersionStep.DESTRUCTION

    async def is_served(self, node):
        answer = await call(node, Operation.GET, [named(self.uid)])
        assert answer.payload == self.content or answer.refusal.reason is ResultReason.ITEM_NOT_FOUND, answer
        return answer.refusal is None

    async def revoke(self, node):
        """Being told that the object is destroyed already counts as an acknowledgement."""
        refusal = (await call(node, Operation.DESTROY, [named(self.uid)])).refusal
        return refusal is None or refusal.reason is ResultReason.PERMISSION_DENIED


@dataclass
class KmipPermission(Item):
    """Something that a client may do with a KMIP key, until it restricts the key."""

    uid: str
    content: object = None

    def object_at(self, node: HsmNode):
        return SharedObjects(node.sharing, node.others, backups=node.backups).get(self.uid)

    def is_at(self, node):
        return self.object_at(node) is not None


class KmipExport(KmipPermission):
    """Get, which either Extractable or Sensitive ends."""

    @property
    def flag(self) -> str:
        return sorted(STRICTER)[int(self.uid[0], 16) % 2]

    def is_revoked_at(self, node):
        return self.is_at(node) and self.object_at(node).number(self.flag) == STRICTER[self.flag]

    async def is_served(self, node):
        return (await call(node, Operation.GET, [named(self.uid)])).payload == self.content

    async def revoke(self, node):
        fields = [named(self.uid), attribute(self.flag, boolean(0, STRICTER[self.flag]))]
        return (await call(node, Operation.MODIFY_ATTRIBUTE, fields)).refusal is None


class KmipActiveState(KmipPermission):
    """Encryption, which Revoke ends."""

    def is_revoked_at(self, node):
        return self.is_at(node) and self.object_at(node).value("Revocation Reason") is not None

    async def is_served(self, node):
        answer = await call(node, Operation.GET_ATTRIBUTES, [named(self.uid), text(Tag.ATTRIBUTE_NAME, "State")])
        return attribute("State", enumeration(0, KmipState.ACTIVE)) in answer.payload

    async def revoke(self, node):
        reasons = RevocationReason.SUPERSEDED, RevocationReason.KEY_COMPROMISE
        return await kmip_revoke(node, self.uid, reasons[int(self.uid[0], 16) % 2])


class KmipLifetime(KmipActiveState):
    """Encryption, which a Deactivation Date in the past ends."""

    def is_revoked_at(self, node):
        return self.is_at(node) and self.object_at(node).number("Deactivation Date") == 1

    async def revoke(self, node):
        return await self.set_date(node, 1)

    async def set_date(self, node: HsmNode, time_s: int) -> bool:
        fields = [named(self.uid), attribute("Deactivation Date", date(0, time_s))]
        return (await call(node, Operation.MODIFY_ATTRIBUTE, fields)).refusal is None


async def kmip_revoke(node: HsmNode, uid: str, reason: RevocationReason) -> bool:
    fields = [named(uid), structure(Tag.REVOCATION_REASON, enumeration(Tag.REVOCATION_REASON_CODE, reason))]
    return (await call(node, Operation.REVOKE, fields)).refusal is None


@dataclass
class ApplicationKey(Item):
    owner: ClientSession
    name: bytes
    ciphertext: bytes

    def is_at(self, node):
        kinds = FactKind.APPLICATION_OBJECT, FactKind.OBJECT_ATTRIBUTES
        return all(node.sharing.store.get(kind, self.name) for kind in kinds)

    def is_revoked_at(self, node):
        return node.sharing.store.get(FactKind.OBJECT_DELETED, self.name) is not None

    async def is_served(self, node):
        is_served = await self.decrypts(node, self.owner)
        assert is_served is (self.name in await node.token.application_keys())
        return is_served

    async def decrypts(self, node: HsmNode, client: ClientSession) -> bool:
        operation = KeyOperation(Mechanism.AES_GCM_DECRYPT, self.ciphertext, nonce=NONCE)
        [answer] = await node.commands.use_keys(replace(client), [UseKey(self.name, operation)])
        assert answer == Content(self.name) or answer.code is HsmCode.KEY_NOT_FOUND, answer
        return answer == Content(self.name)

    async def revoke(self, node):
        return await succeeds(node, self.owner, DeleteObject(self.name))

    def officers_revocation(self):
        return DeleteObject(self.name)


@dataclass
class Share(Item):
    key: ApplicationKey
    recipient: ClientSession
    version: int = 0
    """The version of the record that granted it. Older records are about an earlier share of the same key."""
    lifted: dict[bytes, int] = field(default_factory=dict)
    """The versions of the restriction records at the member that granted it."""

    def restrictions_at(self, node: HsmNode) -> dict[bytes, int]:
        permission = Permission(FactKind.KEY_SHARE, self.key.name + self.recipient.user.encode(), 1)
        return {record.name: record.version for record in permission.records(node.sharing.store)}

    def record_at(self, node: HsmNode):
        return node.sharing.store.get(FactKind.KEY_SHARE, self.key.name + self.recipient.user.encode())

    def _is_shared_at(self, node: HsmNode) -> bool | None:
        record, known = self.record_at(node), self.restrictions_at(node)
        if any(version % 2 and version > self.lifted.get(name, 0) for name, version in known.items()):
            return False
        if any(known.get(name, 0) < version for name, version in self.lifted.items()):
            return None
        return None if record is None or record.version < self.version else content_of(record, ShareFact).is_shared

    def is_at(self, node):
        return self._is_shared_at(node) is True

    def is_revoked_at(self, node):
        return self._is_shared_at(node) is False

    async def is_served(self, node):
        return await self.key.decrypts(node, self.recipient)

    async def revoke(self, node):
        return await succeeds(node, self.key.owner, ShareKey(self.key.name, self.recipient.user, False))


@dataclass
class CryptoUser(Item):
    """A user with one credentials file. The officer either deletes the user or revokes the file."""

    certificate: ClientCertificate
    is_ended_by_deletion: bool
    reset_at: set[str] = field(default_factory=set)
    """The members that have reset its password. Two may have done so concurrently, which locks the user."""

    @property
    def name(self) -> str:
        return session_of(self.certificate).user

    def is_at(self, node):
        store = node.sharing.store
        return bool(store.get(FactKind.OBJECT, self.certificate.record_name) and node.crypto_users.find(self.name))

    def is_revoked_at(self, node):
        if self.is_ended_by_deletion:
            return node.crypto_users.last_account(self.name) is not None and not node.crypto_users.find(self.name)
        return node.sharing.store.get(FactKind.REVOCATION, SERIAL_PREFIX + self.certificate.serial.encode()) is not None

    async def is_served(self, node):
        return await self.logs_in(node, PASSWORD)

    async def logs_in(self, node: HsmNode, password: str) -> bool:
        client = replace(session_of(self.certificate), role=HsmRole.APPLICATION)
        return await succeeds(node, client, LogInCryptoUser(self.name, password))

    def officers_revocation(self):
        return DeleteCryptoUser(self.name) if self.is_ended_by_deletion else RevokeCertificate(self.certificate.serial)
