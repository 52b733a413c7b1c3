"""The users of an HSM cluster: passwords, logins and lockouts.

Five different wrong passwords in a row on one HSM node lock the user on all nodes. Open sessions continue, so an
attacker can't disconnect a KMS region by guessing passwords. Only the officer can unlock a user, by setting a new
password, which revokes the user's sessions.

If two nodes update a user's record concurrently, the higher version number wins. A lockout adds only 1 to the version,
and all other updates add more. So if a lockout and a password change start from the same version, the change wins.

Except for crypto users (`applications/crypto_users.py`), a user can be logged in from only one client at a time.
Clients are told apart by the public key in their TLS certificate. All nodes of a KMS region use the same key, and so
count as one client.
"""

import hmac
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, override

import msgspec
import trio

from keycluster.cluster.environment import Clock, Entropy, Helpers
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal, HsmRole, LogIn, Spread
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, PasswordHash, UserFact
from keycluster.cluster.wire.hsm_officer import USERS_MAX, LoggedIn, UserStatus, WhoIsLoggedIn
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.passwords import Passwords
from keycluster.node.hsm.state.expiries import effective_expiry_s
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.user_records import NO_EPOCH, account_permission, password_permission, stored_user
from keycluster.node.hsm.tenant import KMIP_CLIENT

FAILURES_MAX: Final = 5
WAITING_MAX: Final = 64
"""Maximum queued logins per user."""
PROOF_KEY_BYTES: Final = 32
LOCKOUT_LEAP: Final = 1
PASSWORD_LEAP: Final = 2
"""Minimum amount by which a user's own password change raises the version of its record."""
OFFICER_LEAP: Final = 1 << 24
"""Minimum amount by which an update by the officer raises the version of a user's record. The new version is also at
least the Unix time in seconds times `OFFICER_LEAP`.

So the update supersedes a lockout or a password change, even if it is made on a member that lags. Members before link
version 4 also order the officer's own updates by it; later ones use `state/user_records.py`.
"""
LOCKED_TEXT: Final = "too many wrong passwords: the officer can unlock the user"
CONFLICT_TEXT: Final = (
    "the password was set at two members that were cut off from each other: the officer must reset it"
)


@dataclass(frozen=True, slots=True)
class UserSnapshot[U: UserFact]:
    """An HSM user's record as it was read at one moment.

    Updates use the snapshot for compare-and-swap: an update fails if the stored record no longer matches the snapshot.
    """

    name: str
    version: int
    """The version of the user's record, or 0 if there is none."""
    user: U | None

    def existing(self) -> U:
        """Returns the user's record. Raises `HsmRefusal` if the user is unknown or deleted."""
        if self.user is None:
            raise HsmRefusal(HsmCode.USER_NOT_FOUND, f"there is no user {self.name!r}")
        if self.user.is_deleted:
            raise HsmRefusal(HsmCode.USER_NOT_FOUND, f"the user {self.name!r} was deleted", is_revoked=True)
        return self.user

    @property
    def epoch(self) -> int:
        return 0 if self.user is None else self.user.epoch


class PasswordLogins[U: UserFact](ABC):
    """Manages passwords and lockouts for one kind of HSM user: service users such as `kmsuser`, or crypto users."""

    kind: FactKind
    record_type: type[U]
    other_kind: FactKind
    other_kind_text: str
    """The end of the error message for a command that names the wrong kind of user (service user or crypto user)."""

    def __init__(
        self, sharing: ReplicatedState, others: PeerConnections, *, entropy: Entropy, helpers: Helpers, clock: Clock
    ) -> None:
        self._clock = clock
        self._sharing = sharing
        self._others = others
        self._passwords = Passwords(entropy, helpers)
        self._wrong: dict[str, tuple[PasswordHash, set[bytes]]] = {}
        """Per user: the password hash, and the HMACs of the wrong passwords tried against it since the last login."""
        self._turns: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._proof_key = entropy.random_bytes(PROOF_KEY_BYTES)
        self._proved: dict[str, tuple[UserFact, bytes]] = {}
        """Per user: the HMAC of the last correct password, under a per-process key.

        This cache skips Argon2id when all of a region's nodes log in together.
        """

    @abstractmethod
    def check(self, client: ClientSession) -> None:
        """Raises `HsmRefusal` if the client's session has been revoked."""

    def _record(self, name: str) -> U | None:
        return stored_user(self._sharing.store, self.record_type, name)

    def _snapshot(self, name: str) -> UserSnapshot[U]:
        fact = self._sharing.store.get(self.kind, name.encode())
        return UserSnapshot(name, 0 if fact is None else fact.version, self._record(name))

    def find(self, name: str) -> U | None:
        user = self._record(name)
        return None if user is None or user.is_deleted else user

    def _existing(self, name: str) -> U:
        return self._snapshot(name).existing()

    def _refuse_other_kind(self, name: str) -> None:
        other = self._sharing.store.get(self.other_kind, name.encode())
        if other is not None and not content_of(other, UserFact).is_deleted:
            raise HsmRefusal(HsmCode.INVALID, f"nothing was changed: {name!r} is {self.other_kind_text}")

    # Logins.

    def _login_turn(self, name: str) -> trio.Lock:
        """Returns the lock that serialises a user's logins, so that each guess is counted before the next one."""
        self._existing(name)
        turn = self._turns[name]
        if turn.statistics().tasks_waiting >= WAITING_MAX:
            raise HsmRefusal(HsmCode.THROTTLED, "too many concurrent logins")
        return turn

    async def _authenticate(self, request: LogIn) -> U:
        """Verifies a password, and returns the user. The caller must hold the user's login lock. Raises `HsmRefusal`.

        Verification is shielded from cancellation. Otherwise a client could recognise a wrong guess by the delay, and
        disconnect before the guess counts towards a lockout. If another HSM node updates the user during the hashing,
        the password is verified again.
        """
        with trio.CancelScope(shield=True):
            while True:
                base = self._snapshot(request.user)
                user = base.existing()
                if self._has_no_guess_left(request.user, user):  # Writing the lockout has failed before.
                    user = await self._lock(base)
                if user.is_locked:
                    raise HsmRefusal(HsmCode.USER_LOCKED, CONFLICT_TEXT if user.epoch == NO_EPOCH else LOCKED_TEXT)
                is_right = await self._is_right(request, user)
                if self._snapshot(request.user) == base:
                    break
            if not is_right:
                if self._has_no_guess_left(request.user, user):
                    await self._lock(base)
                raise HsmRefusal(HsmCode.WRONG_PASSWORD, "the password is wrong")
        self._wrong.pop(request.user, None)
        return user

    def _has_no_guess_left(self, name: str, user: U) -> bool:
        compared, wrong = self._wrong.get(name, (None, set()))
        return compared == user.password and len(wrong) >= FAILURES_MAX

    async def _lock(self, base: UserSnapshot[U]) -> U:
        locked = msgspec.structs.replace(base.existing(), is_locked=True)
        await self._change(base, locked, leap=LOCKOUT_LEAP)
        self._wrong.pop(base.name, None)
        return locked

    async def _is_right(self, request: LogIn, user: UserFact) -> bool:
        """Whether the login's password is correct.

        A wrong password is recorded in `_wrong`, and counts towards locking the user. Repeats of the same wrong
        password count only once. They aren't new guesses, and typically come from KMS nodes that still use the previous
        password.
        """
        proof = hmac.digest(self._proof_key, request.password.encode(), "sha256")
        proved = self._proved.get(request.user)
        if proved is not None and proved[0] == user and hmac.compare_digest(proved[1], proof):
            return True
        compared, wrong = self._wrong.get(request.user, (None, set()))
        if compared != user.password:
            compared, wrong = self._wrong[request.user] = user.password, set()
        if proof in wrong:
            return False
        if not await self._passwords.is_right(request.password, user.password):
            wrong.add(proof)
            return False
        self._proved[request.user] = user, proof
        return True

    # Updates.

    async def change_password(self, client: ClientSession, password: str) -> Spread:
        """Changes the logged-in user's own password. The user's sessions stay open. Raises `HsmRefusal`."""
        async with self._login_turn(client.user):  # So that one user can't fill the queue of password hashes.
            new = await self._passwords.hash(password)
            await self._authorise_change(client)
            client.password = new
            base = self._snapshot(client.user)
            user = msgspec.structs.replace(base.existing(), password=new)
            # The later of two concurrent changes wins, because the version counts the seconds since the officer's.
            officer_s = base.version // OFFICER_LEAP
            by_time = officer_s * OFFICER_LEAP + self._version_time_s(user) - officer_s
            return await self._change(base, user, leap=max(PASSWORD_LEAP, by_time - base.version))

    async def _authorise_change(self, client: ClientSession) -> None:
        """Raises `HsmRefusal` unless the client may change its user's current password.

        The caller must read the user's record immediately afterwards, with no `await` in between. Otherwise the
        password could be replaced after this check.
        """
        self.check(client)

    async def delete(self, name: str, *, check: Callable[[], None] = lambda: None) -> Spread:
        """Deletes a user. Raises `HsmRefusal`.

        If the user is already deleted, the deletion is written again, because the first attempt may have reached too
        few HSM nodes. The callback `check` runs immediately before the write, and can raise to prevent the deletion.
        """
        if self.find(name) is None:
            self._refuse_other_kind(name)
            check()
            if (deleted := self._snapshot(name)).user is not None:
                return await self._change_as_officer(deleted, deleted.user)
        self._existing(name)
        async with self._turns[name]:
            check()
            base = self._snapshot(name)
            return await self._change_as_officer(base, msgspec.structs.replace(base.existing(), is_deleted=True))

    def names(self) -> list[str]:
        known = (fact.name.decode() for fact in self._sharing.store.of(self.kind))
        return sorted(name for name in known if self.find(name) is not None)

    def _version_time_s(self, _user: U) -> int:
        """Returns the time, in seconds, from which the next version number of a user's record is computed.

        The higher version wins a conflict, so using the time favours the later of two concurrent updates.
        """
        return self._clock.wall() // SECOND

    def _next_epoch(self, base: UserSnapshot[U]) -> int:
        """Returns the next password epoch for a user. Storing a new epoch revokes the user's sessions."""
        # A timestamp, because a counter could repeat. If one password reset raised it from 4 to 5, a node that missed
        # that reset would also choose 5 for the next one, and fail to revoke the sessions opened between the two.
        return max(base.epoch + 1, self._clock.wall())

    async def _change_as_officer(self, base: UserSnapshot[U], user: U) -> Spread:
        """Stores a user's deletion or password reset, so that no concurrent update can undo it.

        Both are actions of the officer.
        """
        sharing, by_time = self._sharing, self._version_time_s(user) * OFFICER_LEAP - base.version
        account, password = account_permission(base.name, user), password_permission(base.name, user)
        if base.name.startswith(KMIP_CLIENT):  # It has no password, and a `REVOCATION` record ends its certificates.
            records = []
        elif user.is_deleted:
            records = [account.restriction(sharing.store, sharing.me.node, sharing.sign)]
        else:
            lifts = [lift for each in (account, password) for lift in each.lifts(sharing.store, sharing.sign)]
            records = [*lifts, password.restriction(sharing.store, sharing.me.node, sharing.sign)]
        return await self._change(base, user, leap=max(OFFICER_LEAP, by_time), along_with=records)

    async def _change(self, base: UserSnapshot[U], user: U, *, leap: int, along_with: Sequence[Fact] = ()) -> Spread:
        """Stores and replicates a user's new record, if the stored one still equals `base` (compare-and-swap).

        The record's version rises by `leap`. Raises `HsmRefusal` if the record has changed since `base` was read.
        """
        if self._snapshot(base.name) != base:
            raise HsmRefusal(HsmCode.NOT_READY, f"another member has just updated the user {base.name!r}: try again")
        content = msgspec.msgpack.encode(user)
        record = await self._sharing.say(self.kind, base.name.encode(), content, leap=leap, along_with=along_with)
        # Earlier lifts too: a member that has missed one would take the user for deleted, or two resets for a conflict.
        permissions = account_permission(base.name, user), password_permission(base.name, user)
        restrictions = (each for permission in permissions for each in permission.records(self._sharing.store))
        return await self._others.spread(record, *restrictions)


class Users(PasswordLogins[UserFact]):
    """Manages the HSM's service accounts, such as `kmsuser` for KMS, and tracks the connected clients.

    Applications log in as crypto users instead, which `applications/crypto_users.py` manages.
    """

    kind = FactKind.USER
    record_type = UserFact
    other_kind = FactKind.CRYPTO_USER
    other_kind_text = "a crypto user, which `keycluster hsm user` manages"

    def __init__(
        self, sharing: ReplicatedState, others: PeerConnections, *, entropy: Entropy, helpers: Helpers, clock: Clock
    ) -> None:
        super().__init__(sharing, others, entropy=entropy, helpers=helpers, clock=clock)
        self.clients: list[ClientSession] = []

    def is_shut_out(self, name: str) -> bool:
        """Whether the officer has deleted the user or KMIP client with this name.

        KMIP clients authenticate only by certificate, so deleting a client's name is the way to block it.
        """
        fact = self._sharing.store.get(FactKind.USER, name.encode())
        return fact is not None and content_of(fact, UserFact).is_deleted

    @override
    def check(self, client: ClientSession) -> None:
        user = self.find(client.user)
        if user is None or user.epoch != client.epoch:
            client.role = None
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the officer has revoked this session: log in again")

    def status(self) -> tuple[UserStatus, ...]:
        def status_of(name: str) -> UserStatus:
            user, clients = self.find(name), [client for client in self.clients if client.user == name]
            certificates = {client.certificate for client in clients}
            expires_s = min((effective_expiry_s(each, self._sharing.chain) for each in certificates), default=None)
            return UserStatus(name, user is not None and user.is_locked, clients[0].name if clients else "", expires_s)

        return tuple(map(status_of, self.names()))

    # Logins.

    async def log_in(self, client: ClientSession, request: LogIn) -> None:
        """Authenticates the client as a user. Raises `HsmRefusal`."""
        async with self._login_turn(request.user):
            await self._take_over(client, request.user, (await self._authenticate(request)).epoch)

    async def _take_over(self, client: ClientSession, name: str, epoch: int) -> None:
        """Logs the client in, unless another client is logged in as this user, here or on a peer that responds.

        The login is registered locally before the peers are asked. So if two clients log in concurrently at two
        connected HSM nodes, at least one node sees the other's login and refuses its own.
        """
        before = client.role, client.user, client.epoch
        client.role, client.user, client.epoch = None, name, epoch
        held = {self.logged_in(name, besides=client)}
        if held <= {b"", client.public_key}:
            held |= {answer.public_key for answer in (await self._others.ask(WhoIsLoggedIn(name), LoggedIn)).values()}
        if not held <= {b"", client.public_key}:
            client.role, client.user, client.epoch = before
            raise HsmRefusal(HsmCode.USER_LOGGED_IN, f"another client is logged in as {name!r}")
        client.role = HsmRole.USER

    def sessions(self) -> list[ClientSession]:
        """Returns the clients that are logged in as a user. Revoked sessions are left out."""
        logged_in = ((client, self.find(client.user)) for client in self.clients if client.role is HsmRole.USER)
        return [client for client, user in logged_in if user is not None and user.epoch == client.epoch]

    def logged_in(self, name: str, *, besides: ClientSession | None = None) -> bytes:
        """Returns the public key of the client that is logged in as this user on this member, or b""."""
        return next((c.public_key for c in self.clients if c.user == name and c is not besides), b"")

    # Updates by the officer.

    async def set_password(self, name: str, password: str) -> Spread:
        """Creates a user or resets its password, at the officer's request. Raises `HsmRefusal`."""
        if name == OFFICER or not name.isprintable():
            raise HsmRefusal(HsmCode.INVALID, "a user can't have this name")
        new = await self._passwords.hash(password)
        async with self._turns[name]:
            self._refuse_other_kind(name)
            if self.find(name) is None and len(self.names()) >= USERS_MAX:
                raise HsmRefusal(HsmCode.INVALID, f"the cluster has reached its limit of {USERS_MAX} users")
            self._wrong.pop(name, None)
            base = self._snapshot(name)
            return await self._change_as_officer(base, UserFact(new, self._next_epoch(base)))

    @override
    async def delete(self, name: str, *, check: Callable[[], None] = lambda: None) -> Spread:
        """Deletes an HSM user, or blocks a KMIP client.

        A KMIP client authenticates by certificate, and normally has no user record to delete. To block it, this creates
        a user record with the client's name, already marked as deleted. Raises `HsmRefusal`.
        """
        if name.startswith(KMIP_CLIENT) and self.find(name) is None:
            base = self._snapshot(name)
            return await self._change_as_officer(base, UserFact(PasswordHash(b"", b""), base.epoch, is_deleted=True))
        return await super().delete(name, check=check)
