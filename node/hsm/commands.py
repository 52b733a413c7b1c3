"""Authorises, dispatches and logs the requests to an HSM node (`cluster/wire/hsm.py`).

Every command is written to the audit log before its response is sent. Replication requests are logged only if a peer
reads wrapped keys. Other replication needs no entry: each record is signed by the node that created it, and that node
has logged the original command.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

import trio
from msgspec.structs import replace

from keycluster.cluster.environment import ByteStream, Clock
from keycluster.cluster.invariant import require
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import (
    HSM_LINK_VERSION,
    ChangePassword,
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    GenerateRandom,
    HsmCode,
    HsmMessage,
    HsmRefusal,
    HsmRequest,
    HsmRole,
    ListKeys,
    LogIn,
    MakeKey,
    Session,
    Spread,
)
from keycluster.cluster.wire.hsm_applications import (
    CRYPTO_USER,
    DeleteCryptoUser,
    DeleteObject,
    ReadMaskingState,
    SetCryptoUser,
    ShareKey,
    UseKey,
)
from keycluster.cluster.wire.hsm_custody import ReadBackup, ReadCustody, RequestChallenge, SubmitApprovals
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_TROUBLE, AdoptDeviceKey
from keycluster.cluster.wire.hsm_facts import MEMBERS_MAX, OFFICER
from keycluster.cluster.wire.hsm_officer import (
    ALL_ANSWERS,
    ChangeMember,
    ConfirmCopies,
    DeleteUser,
    DescribeKeys,
    Facts,
    Introduce,
    LoggedIn,
    ReadAccessRecords,
    ReadFacts,
    ReadHealth,
    ReadLog,
    ReadMembers,
    ReadStatus,
    RecordCertificate,
    RelayAccessRecords,
    RevokeCertificate,
    SetPassword,
    ShareEncryptions,
    TakeFacts,
    WhoIsLoggedIn,
    WrapMaskingKey,
)
from keycluster.cluster.wire.hsm_rotation import BeginRotation, KeepSuspendedKeys, ReadRotation, SettleSetAsideKeys
from keycluster.node.common.hsm_protocol.facts import RecordRefused, has_key
from keycluster.node.hsm.applications.commands import ApplicationCommands, subject_of
from keycluster.node.hsm.client_session import ClientSession, Handler
from keycluster.node.hsm.custody.commands import CustodyCommands
from keycluster.node.hsm.custody.device_keys import DeviceKeys
from keycluster.node.hsm.custody.rotation import RotationCommands
from keycluster.node.hsm.encryption_budget import EncryptionBudget
from keycluster.node.hsm.keys import TenantKeys, refusal_of
from keycluster.node.hsm.kmip.client_access import ClientAccess
from keycluster.node.hsm.membership import MembershipCommands
from keycluster.node.hsm.rate_limit import KeyUseLimiter
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.log import HsmLog, NotLogged
from keycluster.node.hsm.state.log_files import LogEntry
from keycluster.node.hsm.tenant import KMIP_CLIENT, certified_name
from keycluster.node.hsm.token.interface import Token, TokenError
from keycluster.node.hsm.users import Users

BEFORE_READY: Final = (
    ReadStatus, SetPassword, DeleteUser, ChangeMember, WrapMaskingKey, ReadLog, DescribeKeys, RecordCertificate,
    RevokeCertificate, Introduce, ReadFacts, TakeFacts, WhoIsLoggedIn, ShareEncryptions, ReadCustody, RequestChallenge,
    SubmitApprovals, ReadAccessRecords, RelayAccessRecords, ReadHealth, ReadRotation,
)  # fmt: skip
"""Requests that a member serves after startup, before it has fetched the records that it missed from its peers.

These are the peers' replication requests and the officer's commands. Users must wait: a password may have changed, and
checking the new password against the old hash could lock the user out. A member that has been cut off for too long
serves the same requests.
"""
OFFICER_BEFORE_READY: Final = (*BEFORE_READY, SetCryptoUser, DeleteCryptoUser, DeleteKey, DeleteObject)
"""Requests that the officer may send before the member has caught up, so that revocations take effect anywhere."""
UNLOGGED: Final = (
    Introduce, ReadFacts, TakeFacts, ShareEncryptions, WhoIsLoggedIn, ReadStatus, ReadMembers, ReadMaskingState,
    ReadCustody, RequestChallenge, ReadBackup, ReadAccessRecords, ReadHealth, ReadRotation, ConfirmCopies,
)  # fmt: skip
"""Requests that aren't logged. They also work while the log can't be written, so that the officer can see why."""
CANCELLED: Final = "Cancelled"
"""The logged outcome of a command whose connection closed while it ran. It may have taken effect."""
FOR_REMOVED: Final = (ReadStatus, ReadLog, ReadFacts, ChangeMember, ReadMembers)
"""Requests that a removed member still serves."""
FOR_SUSPENDED: Final = (*FOR_REMOVED, ReadRotation, RequestChallenge, SubmitApprovals)


class CommandHandler:
    """The HSM node's request dispatcher."""

    def __init__(
        self,
        *,
        members: MembershipCommands,
        users: Users,
        access: ClientAccess,
        keys: TenantKeys,
        encryptions: EncryptionBudget,
        applications: ApplicationCommands,
        custody: CustodyCommands,
        rotation: RotationCommands,
        device_keys: DeviceKeys,
        token: Token,
        log: HsmLog,
        rate: KeyUseLimiter,
        clock: Clock,
    ) -> None:
        self._members = members
        self._users = users
        self._keys = keys
        self._applications = applications
        self._custody = custody
        self._device_keys = device_keys
        self._token = token
        self._log = log
        self._rate = rate
        self._clock = clock
        self._handlers: dict[type[HsmRequest], Handler] = {
            **applications.handlers,
            **custody.handlers,
            **rotation.handlers,
            **device_keys.handlers,
            LogIn: self._log_in,
            ChangePassword: self._change_password,
            MakeKey: lambda _client, request, request_id: keys.make(request, request_id),
            DeleteKey: lambda client, request, _: keys.delete(request, is_officer=client.role is HsmRole.OFFICER),
            ListKeys: self._list_keys,
            GenerateRandom: self._generate_random,
            ReadStatus: self._read_status,
            SetPassword: lambda _client, request, _: access.set_password(request.user, request.password),
            DeleteUser: lambda client, request, _: access.delete_user(request.user, officer=client),
            RecordCertificate: lambda _client, request, _: access.record(request.certificate),
            RevokeCertificate: lambda _client, request, _: access.revoke(request.serial),
            ChangeMember: lambda _client, request, _: members.change(request.fact),
            WrapMaskingKey: lambda _client, request, _: members.wrap_masking_key(request.node),
            DescribeKeys: self._describe_keys,
            ReadLog: lambda _client, request, _: members.read_log(request),
            Introduce: lambda client, request, _: members.introduce(client.public_key, request.record),
            ReadFacts: lambda client, request, _: members.read_facts(client, request),
            TakeFacts: lambda client, request, _: members.take_facts(client.public_key, request),
            ConfirmCopies: lambda client, request, _: members.confirm_copies(client.public_key, request),
            ShareEncryptions: lambda _client, request, _: encryptions.share(request),
            WhoIsLoggedIn: self._who_is_logged_in,
            ReadMembers: lambda _client, request, _: members.read_members(request),
            ReadHealth: self._read_health,
            ReadAccessRecords: lambda _client, request, _: members.read_access_records(request),
            RelayAccessRecords: lambda _client, request, _: members.take_relayed(request),
        }
        require({*self._handlers, Encrypt, Decrypt, UseKey} == set(ALL_ANSWERS), "every operation has a handler")

    @property
    def has_device_key(self) -> bool:
        return self._device_keys.is_adopted

    # Clients.

    def arrive(self, stream: ByteStream) -> ClientSession | None:
        """Registers and returns the client of a new connection, or None if it presented no certificate."""
        if stream.peer_certificate is None or stream.peer_public_key is None:
            return None
        client = ClientSession(certified_name(stream.peer_certificate), stream.peer_public_key, stream.peer_address)
        client.certificate = stream.peer_certificate
        if client.name.startswith(CRYPTO_USER):
            client.serial = ClientCertificate.read(stream.peer_certificate).serial
            with suppress(HsmRefusal):  # `check` tries again, and the first request gets the error.
                self._applications.users.admit(client)
            return client
        if client.name == OFFICER:
            client.role = HsmRole.OFFICER
        elif self._members.knows(client.public_key):
            client.role = HsmRole.MEMBER
            self._members.greet(client.public_key)
        self._users.clients.append(client)
        return client

    def depart(self, client: ClientSession) -> None:
        if not client.is_application:
            self._users.clients.remove(client)
        elif client.role is not None:
            self._applications.users.depart(client)

    def check(self, client: ClientSession, kind: type[HsmRequest]) -> None:
        """Raises `HsmRefusal` unless the client may send this kind of request now."""
        trouble = self._members.trouble()
        # Decided for each request, because members join, and rotations erase some, while a connection is open.
        if client.role in (None, HsmRole.MEMBER) and not client.is_application:
            client.role = HsmRole.MEMBER if self._members.knows(client.public_key) else None

        # TLS accepts every CA that the cluster has had, and a retired one's key may be stolen. ReadRotation is exempt,
        # because the officer finds out with it which CA this member has.
        # A member is identified by its key alone. An application is refused below while this member may lag.
        if client.role is not HsmRole.MEMBER and kind is not ReadRotation and not (trouble and client.is_application):
            self._members.check_issuer(client.certificate, now_s=self._clock.wall() // SECOND)
        if client.is_application:
            if client.role is None:
                self._applications.users.admit(client)
            if not trouble:  # Otherwise this member may not know the user yet.
                self._applications.check(client, kind)
        elif client.role is HsmRole.USER:
            self._users.check(client)

        if kind.roles and client.role not in kind.roles:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, f"{kind.__name__} requires a login, or a different role")
        # A removed member may still read of its removal, and confirm that its keys have copies before it erases them.
        if (
            client.role is HsmRole.MEMBER
            and kind not in (ReadFacts, ConfirmCopies)
            and not self._members.is_living(client.public_key)
        ):
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the member was removed")

        if trouble:
            served: Sequence[type[HsmRequest]] = (
                OFFICER_BEFORE_READY if client.role is HsmRole.OFFICER else BEFORE_READY
            )
            if self._members.is_removed:
                served = FOR_SUSPENDED if self._members.is_suspended else FOR_REMOVED
            if kind not in served:
                raise HsmRefusal(HsmCode.NOT_READY, trouble)

    # Requests.

    async def carry_out(self, client: ClientSession, request: HsmRequest, request_id: bytes) -> HsmMessage | HsmRefusal:
        """Executes a request, writes its audit log entry if it needs one, and only then returns the response."""
        response: HsmMessage | HsmRefusal
        if self._log.trouble and type(request) not in UNLOGGED:
            return HsmRefusal(HsmCode.NOT_READY, self._log.trouble)  # Don't execute anything that can't be logged.
        try:
            self.check(client, type(request))
            self._custody.gate.admit(client, request)
            response = await self._handlers[type(request)](client, request, request_id)
            if isinstance(response, Spread) and _must_be_durable(client, request):
                self._members.require_durable(response)
        except HsmRefusal as refusal:
            response = refusal
        except TokenError as error:
            response = refusal_of(error)
        except RecordRefused as reason:
            response = HsmRefusal(HsmCode.INVALID, str(reason))
        except trio.Cancelled:
            if type(request) not in UNLOGGED:
                self._note(client, request, request_id, None)
            raise
        is_unlogged = type(request) in UNLOGGED and not _wrapped_keys_in(response)
        if is_unlogged or (isinstance(request, ReadLog) and request.file):
            return response  # Logging each page that is read would keep the reader from ever reaching the end.
        self._note(client, request, request_id, response)
        return (await self._logged([response]))[0]

    async def use(
        self,
        client: ClientSession,
        requests: Sequence[Encrypt | Decrypt],
        request_ids: Sequence[bytes],
        deadline: float = inf,
    ) -> list[HsmMessage | HsmRefusal]:
        """Runs a batch of encryptions and decryptions, writes the audit log, then returns the responses in order."""
        if self._log.trouble:
            return [HsmRefusal(HsmCode.NOT_READY, self._log.trouble)] * len(requests)
        responses: list[HsmMessage | HsmRefusal] = []
        refusal = HsmRefusal(HsmCode.THROTTLED, "this HSM node's rate limit (uses_per_second) is exceeded")
        try:
            self.check(client, Encrypt)
            responses += await self._keys.use(requests[: self._rate.take(len(requests))], deadline)
        except HsmRefusal as reason:
            refusal = reason
        responses += [refusal] * (len(requests) - len(responses))
        for request, request_id, response in zip(requests, request_ids, responses, strict=True):
            self._note(client, request, request_id, response)
        return await self._logged(responses)

    async def use_keys(self, client: ClientSession, requests: Sequence[UseKey]) -> list[HsmMessage | HsmRefusal]:
        """Runs a batch of operations with a crypto user's keys, writes the audit log, then returns the responses."""
        if self._log.trouble:
            return [HsmRefusal(HsmCode.NOT_READY, self._log.trouble)] * len(requests)
        responses: list[HsmMessage | HsmRefusal]
        try:
            self.check(client, UseKey)
            responses = [*await self._applications.use(client, requests)]
        except HsmRefusal as refusal:
            responses = [refusal] * len(requests)
        for request, response in zip(requests, responses, strict=True):
            self._note(client, request, b"", response)
        return await self._logged(responses)

    def _note(
        self, client: ClientSession, request: HsmRequest, request_id: bytes, response: HsmMessage | HsmRefusal | None
    ) -> None:
        outcome = response.code.value if isinstance(response, HsmRefusal) else CANCELLED if response is None else ""
        operation, subject = type(request).__name__, _subject(request) or subject_of(request, response)
        subject = subject or self._custody.subject_of(request, response)
        if count := _wrapped_keys_in(response):
            subject = f"{count} records with wrapped keys"
        self._log.put(
            LogEntry(
                self._clock.wall(),
                client.name,
                client.address,
                client.user,
                operation,
                subject,
                request_id.hex(),
                outcome,
            )
        )

    async def _logged(self, responses: list[HsmMessage | HsmRefusal]) -> list[HsmMessage | HsmRefusal]:
        try:
            await self._log.kept()
        except NotLogged as reason:
            return [HsmRefusal(HsmCode.NOT_READY, str(reason))] * len(responses)
        return responses

    # Handlers.

    async def _log_in(self, client: ClientSession, request: LogIn, _request_id: bytes) -> HsmMessage:
        if client.role in (HsmRole.OFFICER, HsmRole.MEMBER) or client.name.startswith((KMIP_CLIENT, CRYPTO_USER)):
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "only a region's certificate can log in as this kind of user")
        await self._users.log_in(client, request)
        me = self._members.me
        return Session(HSM_LINK_VERSION, me.cluster_id, me.node, me.az, HsmRole.USER)

    async def _change_password(self, client: ClientSession, request: ChangePassword, _request_id: bytes) -> HsmMessage:
        users = self._applications.users if client.is_application else self._users
        return await users.change_password(client, request.password)

    async def _read_status(self, _client: ClientSession, _request: ReadStatus, _request_id: bytes) -> HsmMessage:
        status = await self._members.status(self._users.status(), now=self._clock.wall())
        return replace(status, backups=self._custody.backup_state(), device_keys=self._device_keys.status())

    async def _read_health(self, _client: ClientSession, _request: ReadHealth, _request_id: bytes) -> HsmMessage:
        health, state = await self._members.health(), self._custody.backup_state()
        if not health.trouble and self._device_keys.status().trouble:
            health = replace(health, trouble=DEVICE_KEY_TROUBLE)
        return replace(
            health,
            keys_without_backup=state.keys_without_backup,
            has_automatic_backups=state.is_automatic,
            time=self._clock.wall(),
        )

    async def _list_keys(self, _client: ClientSession, request: ListKeys, _request_id: bytes) -> HsmMessage:
        return self._keys.names(request)

    async def _describe_keys(self, _client: ClientSession, request: DescribeKeys, _request_id: bytes) -> HsmMessage:
        return self._keys.describe(request)

    async def _generate_random(self, _client: ClientSession, request: GenerateRandom, _request_id: bytes) -> HsmMessage:
        return Content(await self._token.random_bytes(request.count))

    async def _who_is_logged_in(self, _client: ClientSession, request: WhoIsLoggedIn, _request_id: bytes) -> HsmMessage:
        return LoggedIn(self._users.logged_in(request.user))


def _wrapped_keys_in(response: HsmMessage | HsmRefusal | None) -> int:
    return sum(has_key(fact) and bool(fact.signature) for fact in response.facts) if isinstance(response, Facts) else 0


def _must_be_durable(client: ClientSession, request: HsmRequest) -> bool:
    """Whether this request's update must be replicated, normally to two AZs, before the client is told of success."""
    if client.role is HsmRole.OFFICER:  # It relays the update to more members, and applies the rule then.
        return False
    if isinstance(request, ShareKey):  # A share that is in effect must not look as if it had failed.
        return not request.is_shared
    # A region changes kmsuser's password whenever it connects, which must work with one surviving member.
    return client.is_application or not isinstance(request, ChangePassword)


def _subject(request: HsmRequest) -> str:
    """Returns the key, user, certificate or member that the request refers to, for the audit log."""
    subject = ""
    match request:
        case Encrypt() | Decrypt() | MakeKey() | DeleteKey():
            subject = request.key.hex()
        case LogIn() | SetPassword() | DeleteUser():
            subject = request.user
        case RevokeCertificate():
            subject = request.serial
        case RecordCertificate():
            with suppress(ValueError):
                certificate = ClientCertificate.read(request.certificate)
                subject = f"{certificate.name} {certificate.serial}"
        case RelayAccessRecords():
            origins = sorted({fact.origin for fact in request.facts})[:MEMBERS_MAX]
            subject = f"{len(request.facts)} records from {', '.join(origins)}"
        case ChangeMember():
            subject = request.fact.name.decode(errors="replace")
        case AdoptDeviceKey():
            subject = str(request.key)
        case BeginRotation():
            subject = f"rotation {request.rotation.version}"
        case SettleSetAsideKeys():
            subject = "keep" if request.keep else "discard"
        case WrapMaskingKey() | KeepSuspendedKeys():
            subject = request.node
    return subject
