"""Manages crypto users, the HSM accounts that applications log in to, and their connections.

Passwords and lockouts work as for `kmsuser`, the account that KMS uses (`users.py`), but many clients may be logged in
as one crypto user.

An application needs a client certificate as well as the password. The certificate is valid for only one user, so the
application can't try out another user's passwords or lock that user out.
"""

from collections import Counter
from typing import Final, override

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
from keycluster.node.hsm.state.certificates import RECORD_PREFIX, SERIAL_PREFIX
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.users import PasswordLogins

RESERVED_NAMES: Final = (OFFICER, KMS_USER)
ERA_S: Final = 1 << 25
"""The time, about a year, that deleting or recreating a user adds to its record's time-based version.

So a reset at a member that missed the deletion doesn't replace the name's next user.
"""
ERAS_MAX: Final = 1 << 13
"""The maximum number of times that `ERA_S` is added to a user record's version, which keeps it below 2^63.

After half as many users of one name, only the time orders its updates.
"""


class CryptoUsers(PasswordLogins[CryptoUserFact]):
    """Manages crypto users, and authenticates their clients. All methods may raise `HsmRefusal`."""

    kind = FactKind.CRYPTO_USER
    record_type = CryptoUserFact
    other_kind = FactKind.USER
    other_kind_text = "a service user, which `keycluster hsm service-user` manages"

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
        """Sets up the management of crypto users on this member.

        `connections_max` is the node's total connection limit. Applications may use three quarters of that limit. The
        rest is reserved for KMS regions and other HSM nodes.
        """
        super().__init__(sharing, others, entropy=entropy, helpers=helpers, clock=clock)
        self.connections: Counter[str] = Counter()
        """The number of admitted connections, by the name in their certificate."""
        self._connections_max = connections_max * 3 // 4
        self._connections_per_user_max = min(CONNECTIONS_PER_USER_MAX, connections_max // 2)

    def account(self, name: str) -> Account:
        return Account(name, self._existing(name).generation)

    def last_account(self, name: str) -> Account | None:
        """Returns the identity of the latest crypto user with this name, even if deleted, or None if there was none."""
        user = self._record(name)
        return None if user is None else Account(name, user.generation)

    @override
    def _version_time_s(self, user: CryptoUserFact) -> int:
        return super()._version_time_s(user) + ERA_S * min(2 * (user.generation - 1) + user.is_deleted, ERAS_MAX)

    # Connections.

    def admit(self, client: ClientSession) -> None:
        """Accepts a new connection from a crypto user's application, and gives it the role `APPLICATION`.

        Raises `HsmRefusal` if this HSM node has reached its limit on connections, for that user or for all
        applications.
        """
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

    @override
    def check(self, client: ClientSession) -> None:
        """Raises `HsmRefusal` if the client's certificate or login has been revoked."""
        store, serial = self._sharing.store, client.serial.encode()
        if store.get(FactKind.REVOCATION, SERIAL_PREFIX + serial) is not None:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the officer has revoked these credentials", is_revoked=True)
        # The CA's signature isn't enough, because the CA can sign offline. A certificate that the cluster has no record
        # of would bypass M-of-N approval, and the officer could neither list nor revoke it.
        recorded = store.get(FactKind.OBJECT, RECORD_PREFIX + serial)
        if recorded is None or recorded.content != client.certificate:  # Not final: this member may lag.
            text = "the cluster has no record of these credentials: `keycluster hsm user credentials` issues new ones"
            raise HsmRefusal(HsmCode.USER_NOT_FOUND, text)
        user = self._record(client.user)
        if user is None or user.is_deleted or client.name != certificate_name(client.user, user.generation):
            raise _no_user(client, user)
        if client.role is HsmRole.CRYPTO_USER and user.epoch != client.epoch:
            client.role = HsmRole.APPLICATION
            raise HsmRefusal(HsmCode.SESSION_REVOKED, "the officer has reset this user: log in again")

    async def log_in(self, client: ClientSession, request: LogInCryptoUser) -> None:
        client.role = HsmRole.APPLICATION
        if request.user != client.user:
            raise HsmRefusal(HsmCode.WRONG_PASSWORD, f"these credentials are for the user {client.user!r}")
        async with self._login_turn(request.user):
            self.check(client)  # The name may have passed to a new user while this login waited, or during the hashing.
            user = await self._authenticate(LogIn(request.user, request.password))
            self.check(client)
        client.role, client.epoch, client.password = HsmRole.CRYPTO_USER, user.epoch, user.password

    # Password changes.

    @override
    async def _authorise_change(self, client: ClientSession) -> None:
        # The client must have logged in with the current password. Fetch the peers' updates before checking that, or a
        # session on a lagging node could restore a password that has been replaced.
        await self._others.require_current("the password wasn't changed")
        self.check(client)
        if client.password != self._existing(client.user).password:
            raise HsmRefusal(HsmCode.SESSION_REVOKED, "the password has changed since this login: log in again")

    # Updates by the officer.

    async def set(self, request: SetCryptoUser) -> Spread:
        name = request.user
        if name in RESERVED_NAMES:
            raise HsmRefusal(HsmCode.INVALID, f"a crypto user can't be named {name}")
        password = await self._passwords.hash(request.password)
        async with self._turns[name]:
            if self.find(name) is None:
                self._refuse_other_kind(name)
            if not request.is_new:
                self._existing(name)
            elif self.find(name) is not None:
                raise HsmRefusal(HsmCode.INVALID, f"the crypto user {name!r} exists already")
            elif len(self.names()) >= CRYPTO_USERS_MAX:
                text = f"the cluster has reached its limit of {CRYPTO_USERS_MAX:,} crypto users"
                raise HsmRefusal(HsmCode.LIMIT_EXCEEDED, text)
            self._wrong.pop(name, None)
            base = self._snapshot(name)
            generation = 1 if base.user is None else base.user.generation + base.user.is_deleted
            user = CryptoUserFact(password, self._next_epoch(base), generation=generation)
            return await self._change_as_officer(base, user)


def _no_user(client: ClientSession, known: CryptoUserFact | None) -> HsmRefusal:
    """Returns the error for a client whose user doesn't exist.

    The error says that the user was deleted if this HSM node knows that. Otherwise it says only that there is no such
    user, because the node may not have heard of the user yet.
    """
    generations = range(0 if known is None else known.generation, 0, -1)
    if any(client.name == certificate_name(client.user, generation) for generation in generations):
        text = f"these credentials are for a deleted user {client.user!r}"
        return HsmRefusal(HsmCode.USER_NOT_FOUND, text, is_revoked=True)
    return HsmRefusal(HsmCode.USER_NOT_FOUND, f"there is no user {client.user!r}")
