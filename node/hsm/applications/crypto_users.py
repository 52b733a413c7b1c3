"""Crypto users, and the connections of their applications.

Passwords and lockouts work as for `kmsuser` (`users.py`), but any number of clients may be logged in as one crypto
user. A client's certificate names the user, so one application can't guess another user's password or lock it out.
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.environment import Clock, Entropy, Helpers
from keycluster.cluster.wire.hsm import KMS_USER, HsmCode, HsmRefusal, HsmRole, LogIn, Spread
from keycluster.cluster.wire.hsm_applications import (
    CONNECTIONS_PER_USER_MAX,
    CRYPTO_USERS_MAX,
    LogInCryptoUser,
    SetCryptoUser,
    certificate_name,
)
from keycluster.cluster.wire.hsm_facts import OFFICER, CryptoUserFact, FactKind
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.state.certificates import SERIAL_PREFIX
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.users import PasswordLogins

RESERVED_NAMES: Final = (OFFICER, KMS_USER)


class CryptoUsers(PasswordLogins[CryptoUserFact]):
    """Manages crypto users, and authenticates their clients. All methods may raise `HsmRefusal`."""

    kind = FactKind.CRYPTO_USER
    record_type = CryptoUserFact

    def __init__(
        self,
        sharing: ReplicatedState,
        others: PeerConnections,
        *,
        entropy: Entropy,
        helpers: Helpers,
        clock: Clock,
        connections_max: int,
    ) -> None:
        """`connections_max` is the listener's limit, of which a quarter stays free for regions and members."""
        super().__init__(sharing, others, entropy=entropy, helpers=helpers, clock=clock)
        self.connections: Counter[str] = Counter()
        """The number of admitted connections, by the name in their certificate."""
        self._connections_max = connections_max * 3 // 4
        self._connections_per_user_max = min(CONNECTIONS_PER_USER_MAX, connections_max // 2)

    def account(self, name: str) -> Account:
        return Account(name, self._existing(name).generation)

    # Connections.

    def admit(self, client: ClientSession) -> None:
        """Gives a new connection the role `APPLICATION`, unless that would exceed a limit."""
        if self.connections[client.name] >= self._connections_per_user_max:
            text = f"this user has reached its limit of {self._connections_per_user_max} connections to this member"
            raise HsmRefusal(HsmCode.THROTTLED, text)
        if self.connections.total() >= self._connections_max:
            text = f"this member has reached its limit of {self._connections_max} connections from applications"
            raise HsmRefusal(HsmCode.THROTTLED, text)
        self.connections[client.name] += 1
        client.role, client.user = HsmRole.APPLICATION, client.name.split("/")[1]

    def depart(self, client: ClientSession) -> None:
        self.connections -= Counter([client.name])

    def check(self, client: ClientSession) -> None:
        """Raises `HsmRefusal` if the client's certificate or login has been revoked."""
        user = self._existing(client.user)
        if client.name != certificate_name(client.user, user.generation):
            raise HsmRefusal(HsmCode.USER_NOT_FOUND, f"these credentials are for a deleted user {client.user!r}")
        if self._sharing.store.get(FactKind.REVOCATION, SERIAL_PREFIX + client.serial.encode()) is not None:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the officer has revoked these credentials")
        if client.role is HsmRole.CRYPTO_USER and user.epoch != client.epoch:
            client.role = HsmRole.APPLICATION
            raise HsmRefusal(HsmCode.SESSION_REVOKED, "the officer has reset this user: log in again")

    async def log_in(self, client: ClientSession, request: LogInCryptoUser) -> None:
        client.role = HsmRole.APPLICATION
        if request.user != client.user:
            raise HsmRefusal(HsmCode.WRONG_PASSWORD, f"these credentials are for the user {client.user!r}")
        async with self._login_turn(request.user):
            user = await self._authenticate(LogIn(request.user, request.password))
        client.role, client.epoch = HsmRole.CRYPTO_USER, user.epoch

    # Updates by the officer.

    async def set(self, request: SetCryptoUser) -> Spread:
        name = request.user
        if name in RESERVED_NAMES:
            raise HsmRefusal(HsmCode.INVALID, f"a crypto user can't be named {name}")
        password = await self._passwords.hash(request.password)
        async with self._turns[name]:
            if not request.is_new:
                self._existing(name)
            elif self.find(name) is not None:
                raise HsmRefusal(HsmCode.INVALID, f"the crypto user {name!r} exists already")
            elif len(self.names()) >= CRYPTO_USERS_MAX:
                text = f"the cluster has reached its limit of {CRYPTO_USERS_MAX:,} crypto users"
                raise HsmRefusal(HsmCode.LIMIT_EXCEEDED, text)
            self._wrong.pop(name, None)
            known = self._record(name)
            generation = 1 if known is None else known.generation + known.is_deleted
            user = CryptoUserFact(password, self._epoch(name) + 1, generation=generation)
            return await self._change_as_officer(name, user)

    async def delete(self, name: str) -> Spread:
        self._existing(name)
        async with self._turns[name]:
            return await self._change_as_officer(name, replace(self._existing(name), is_deleted=True))
