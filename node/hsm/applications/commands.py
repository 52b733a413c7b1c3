"""Handles an HSM node's requests about crypto users and their keys (`cluster/wire/hsm_applications.py`).

The caller, `CommandHandler`, checks the client's role and writes the audit log.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from keycluster.cluster.environment import Clock
from keycluster.cluster.wire.hsm import (
    HSM_LINK_VERSION,
    Content,
    HsmCode,
    HsmMessage,
    HsmRefusal,
    HsmRequest,
    HsmRole,
    Session,
    Spread,
)
from keycluster.cluster.wire.hsm_applications import (
    OBJECTS_PER_PAGE,
    ContentType,
    CopyKey,
    CryptoUserList,
    CryptoUserStatus,
    DeleteCryptoUser,
    DeleteObject,
    EnableApplications,
    GenerateKey,
    ImportWrappedKey,
    ListCryptoUsers,
    ListObjects,
    LogInCryptoUser,
    ObjectInfo,
    Objects,
    OfferMaskingKeys,
    ReadImportKey,
    ReadMaskingState,
    SetAttributes,
    SetCryptoUser,
    SetUserOption,
    ShareKey,
    StoreCertificate,
    StoreObject,
    TakeMaskingKeys,
    UseKey,
    WrappingKey,
    certificate_name,
)
from keycluster.node.hsm.applications.crypto_users import CryptoUsers
from keycluster.node.hsm.applications.keys import ApplicationKeys
from keycluster.node.hsm.client_session import ClientSession, Handler
from keycluster.node.hsm.rate_limit import KeyUseLimiter
from keycluster.node.hsm.state.masking_keys import MaskingKeys
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.state.replicated_state import MemberIdentity
from keycluster.node.hsm.tenant import KMIP_CLIENT

WRITES_PER_SECOND: Final = 100
"""The rate at which one crypto user may create, change and delete objects at one member."""
_WRITES: Final = (
    GenerateKey,
    ImportWrappedKey,
    StoreCertificate,
    StoreObject,
    CopyKey,
    SetAttributes,
    ShareKey,
    DeleteObject,
)


class ApplicationCommands:
    """Handles requests about crypto users and their keys, and rate-limits each user's key operations and writes."""

    def __init__(
        self,
        users: CryptoUsers,
        keys: ApplicationKeys,
        masking: MaskingKeys,
        *,
        me: MemberIdentity,
        clock: Clock,
        uses_per_second: int,
    ) -> None:
        self.users = users
        self._keys = keys
        self._masking = masking
        self._me = me
        self._uses: defaultdict[str, KeyUseLimiter] = defaultdict(lambda: KeyUseLimiter(clock, uses_per_second))
        self._writes: defaultdict[str, KeyUseLimiter] = defaultdict(lambda: KeyUseLimiter(clock, WRITES_PER_SECOND))
        own = self._account
        self.handlers: dict[type[HsmRequest], Handler] = {
            LogInCryptoUser: self._log_in,
            ListObjects: self._list_objects,
            GenerateKey: lambda client, request, _: keys.generate(own(client), request),
            ReadImportKey: self._read_import_key,
            ImportWrappedKey: lambda client, request, _: keys.import_wrapped(own(client), request),
            StoreCertificate: lambda client, request, _: keys.store(
                own(client),
                StoreObject(request.creation, request.attributes, ContentType.CERTIFICATE, request.certificate),
            ),
            StoreObject: lambda client, request, _: keys.store(own(client), request),
            CopyKey: lambda client, request, _: keys.copy(own(client), request),
            SetAttributes: lambda client, request, _: keys.set_attributes(
                own(client), request.name, request.attributes
            ),
            ShareKey: lambda client, request, _: keys.share(
                own(client), request.name, self._recipient(request.user), is_shared=request.is_shared
            ),
            DeleteObject: lambda client, request, _: keys.delete(
                self._account_or_officer(client), request.name, force=request.force
            ),
            EnableApplications: lambda _client, _request, _: masking.enable(),
            SetCryptoUser: self._set_user,
            DeleteCryptoUser: self._delete_user,
            SetUserOption: lambda _client, request, _: keys.set_option(
                users.account(request.user), request.option, is_allowed=request.is_allowed
            ),
            ListCryptoUsers: self._list_users,
            ReadMaskingState: lambda _client, _request, _: masking.state(),
            OfferMaskingKeys: lambda _client, _request, _: masking.make_transport_key(),
            TakeMaskingKeys: lambda _client, request, _: masking.take(request),
        }

    def check(self, client: ClientSession, kind: type[HsmRequest]) -> None:
        """Raises `HsmRefusal` if the client's access as a crypto user is revoked, or the user exceeds a rate limit."""
        self.users.check(client)
        if kind in _WRITES and not self._writes[client.user].take(1):
            raise HsmRefusal(HsmCode.THROTTLED, f"a crypto user may make {WRITES_PER_SECOND} updates per second")
        if kind is not UseKey and not self._uses[client.user].take(1):
            raise _throttled()

    async def use(self, client: ClientSession, requests: Sequence[UseKey]) -> list[Content | HsmRefusal]:
        allowed = self._uses[client.user].take(len(requests))
        results = await self._keys.use(self._account(client), requests[:allowed])
        return results if allowed == len(requests) else results + [_throttled()] * (len(requests) - allowed)

    def _account(self, client: ClientSession) -> Account:
        return self.users.account(client.user)

    def _recipient(self, name: str) -> Account:
        return Account(name) if name.startswith(KMIP_CLIENT) else self.users.account(name)

    def _account_or_officer(self, client: ClientSession) -> Account | None:
        return None if client.role is HsmRole.OFFICER else self._account(client)

    async def _log_in(self, client: ClientSession, request: LogInCryptoUser, _request_id: bytes) -> Session:
        await self.users.log_in(client, request)
        return Session(HSM_LINK_VERSION, self._me.cluster_id, self._me.node, self._me.az, HsmRole.CRYPTO_USER)

    async def _list_objects(self, client: ClientSession, request: ListObjects, _request_id: bytes) -> Objects:
        is_complete = not await self._keys.may_lack_objects()
        objects = self._keys.objects(
            self._account_or_officer(client),
            after=request.after,
            limit=OBJECTS_PER_PAGE,
            is_logged_in=client.role is not HsmRole.APPLICATION,
        )
        return Objects(tuple(objects), is_complete=is_complete)

    async def _read_import_key(self, _client: ClientSession, _request: ReadImportKey, _id: bytes) -> WrappingKey:
        return WrappingKey(await self._keys.import_key())

    async def _set_user(self, _client: ClientSession, request: SetCryptoUser, _request_id: bytes) -> Spread:
        await self._masking.require()
        return await self.users.set(request)

    async def _delete_user(self, _client: ClientSession, request: DeleteCryptoUser, _request_id: bytes) -> Spread:
        account = self.users.last_account(request.user)

        def check() -> None:
            if account and (count := self._keys.count(account)) and not request.with_objects:
                raise HsmRefusal(HsmCode.INVALID, f"{request.user} still owns keys or certificates ({count:,})")
            if account and not request.force:
                self._keys.check_destroyable(account)

        missing = {*(await self.users.delete(request.user, check=check)).missing}  # First, so that it creates no more.
        if account and request.with_objects:
            missing.update((await self._keys.delete_owned(account, force=request.force)).missing)
        return Spread(tuple(sorted(missing)))

    async def _list_users(self, _client: ClientSession, _request: ListCryptoUsers, _id: bytes) -> CryptoUserList:
        statuses = []
        for name in self.users.names():
            account, user = self.users.account(name), self.users.find(name)
            connections = self.users.connections[certificate_name(*account)]
            is_locked = user is not None and user.is_locked
            statuses.append(
                CryptoUserStatus(
                    *account, is_locked, self._keys.count(account), connections, self._keys.options(account)
                )
            )
        return CryptoUserList(tuple(statuses), (await self._masking.state()).is_enabled)


def subject_of(request: HsmRequest, response: HsmMessage | HsmRefusal | None) -> str:
    """Returns the audit log's description of the key, other object or crypto user that a request concerns."""
    created = (
        f"{response.name.hex()} {response.key_type or response.content_type}"
        if isinstance(response, ObjectInfo)
        else ""
    )
    match request:
        case UseKey(name, operation):
            subject = f"{name.hex()} {operation.mechanism}"
        case ShareKey(name, user, is_shared):
            subject = f"{name.hex()} {'+' if is_shared else '-'}{user}"
        case SetUserOption(user, option, is_allowed):
            subject = f"{user} {'+' if is_allowed else '-'}{option}"
        case CopyKey():
            subject = f"{created} from {request.name.hex()}".lstrip()
        case SetAttributes(name) | DeleteObject(name):
            subject = name.hex()
        case LogInCryptoUser(user) | SetCryptoUser(user) | DeleteCryptoUser(user):
            subject = user
        case _:
            subject = created
    return subject


def _throttled() -> HsmRefusal:
    return HsmRefusal(HsmCode.THROTTLED, "the crypto user's rate limit (uses_per_second) is exceeded")
