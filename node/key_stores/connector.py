"""Connects custom key stores, at the leader: Connect itself only asks for it, and returns at once.

The leader logs in to an HSM as `kmsuser` and changes its password to one that only the region knows. The new password
is in the log, sealed, before any HSM hears of it. So whatever crashes, the region knows two passwords of which one is
right, and the next leader goes on with them.

What it says in the end counts only if this attempt is still the newest (`EndConnecting`). If the store is disconnected
meanwhile, the work on it ends in the step that makes this visible (rule L5). Each question to an HSM is asked under the
lease (rule L3).
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

import structlog
import trio

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, seal_secret
from keycluster.cluster.environment import Entropy, Network
from keycluster.cluster.schema.commands import CommandBody, encode_command, region_caller
from keycluster.cluster.schema.key_store_commands import ChooseKeyStorePassword, EndConnecting
from keycluster.cluster.schema.key_stores import (
    ConnectionErrorCode,
    ConnectionState,
    KeyStoreRecord,
    key_store_row,
    load_key_store,
)
from keycluster.cluster.schema.records import Table, load_region
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.hsm import KMS_USER, ChangePassword, HsmCode, HsmRefusal, LogIn, Session, Spread
from keycluster.node.consensus.interface import Consensus
from keycluster.node.hsm_link import HsmLink, HsmMember, LinkLost, connected
from keycluster.node.key_stores.access import NoAccess, StoreAccess, open_access
from keycluster.node.key_stores.connected_stores import all_stores

LOOK_EVERY_S: Final = 1.0
"""A new leader finds what the last one left within this."""
PROPOSAL_S: Final = 10.0
HSM_S_MAX: Final = 30.0
"""For one HSM: TCP, TLS, log-in and new password. It hashes passwords for that, and asks the other HSMs."""
MISSING_S_MAX: Final = 10.0
"""For HSMs that the others couldn't reach: mostly nobody can."""
PASSWORD_BYTES: Final = 16
"""Written as 32 hexadecimal digits, the longest password that CloudHSM allows."""

log = structlog.get_logger(__name__)

LOGIN_ERRORS: Final = {
    HsmCode.WRONG_PASSWORD: ConnectionErrorCode.INVALID_CREDENTIALS,
    HsmCode.USER_NOT_FOUND: ConnectionErrorCode.USER_NOT_FOUND,
    HsmCode.USER_LOCKED: ConnectionErrorCode.USER_LOCKED_OUT,
    HsmCode.USER_LOGGED_IN: ConnectionErrorCode.USER_LOGGED_IN,
}
"""Refusals that hold for the whole cluster. To try another HSM could only lock the user."""


class Failed(Exception):
    """The store can't be connected."""

    def __init__(self, code: ConnectionErrorCode, reason: str) -> None:
        super().__init__(f"{code}: {reason}")
        self.code = code


class Over(Exception):
    """This node has no business with the attempt any more."""


@dataclass(slots=True)
class _Attempt:
    """One attempt at this node."""

    number: int
    scope: trio.CancelScope


class KeyStoreConnector:
    """Runs at every node, acts at the leader. Restarting it loses nothing."""

    def __init__(
        self, *, node: NodeId, consensus: Consensus, keyring: Keyring, entropy: Entropy, network: Network
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._network = network
        self._caller = region_caller(node)
        self._connecting: set[str] = set()
        """Stores in this state, by what was applied here."""
        self._attempts: dict[str, _Attempt] = {}
        self._wakes = trio.Event()
        self.clear()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Looks when a store changes, and now and then while one is being connected, until cancelled."""
        self._attempts.clear()
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                self._wakes = trio.Event()
                self._look(nursery)
                with trio.move_on_after(LOOK_EVERY_S if self._connecting else inf):
                    await self._wakes.wait()

    def _look(self, nursery: trio.Nursery) -> None:
        for store_id in sorted(self._connecting - self._attempts.keys()):
            store = load_key_store(self._consensus.view, store_id)
            if store is not None and self._consensus.leader == self._node:
                attempt = self._attempts[store_id] = _Attempt(store.attempt, trio.CancelScope())
                nursery.start_soon(self._run_attempt, store_id, attempt)

    # As a `StateCache`.

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == Table.KEY_STORES:
                self._follow(row.decode())

    def clear(self) -> None:
        for store_id in {*self._connecting, *all_stores(self._consensus.view)}:
            self._follow(store_id)

    def _follow(self, store_id: str) -> None:
        """Ends the work on an attempt that is over, in the step that makes this visible."""
        store = load_key_store(self._consensus.view, store_id)
        is_connecting = store is not None and store.state is ConnectionState.CONNECTING
        attempt = self._attempts.get(store_id)
        if attempt is not None and not (is_connecting and store is not None and store.attempt == attempt.number):
            attempt.scope.cancel()
        if is_connecting:
            self._connecting.add(store_id)
            self._wakes.set()
        else:
            self._connecting.discard(store_id)

    # One attempt.

    async def _run_attempt(self, store_id: str, attempt: _Attempt) -> None:
        try:
            with attempt.scope:
                await self._connect(store_id, attempt.number)
        except Over as reason:
            log.info("a custom key store is not connected by this node", store=store_id, reason=str(reason))
        finally:
            del self._attempts[store_id]
        if attempt.scope.cancelled_caught:  # There may be a newer attempt.
            self._wakes.set()

    async def _connect(self, store_id: str, number: int) -> None:
        store = self._current(store_id, number)
        error: ConnectionErrorCode | None = None
        try:
            known = len(open_access(self._consensus.view, self._keyring, store).passwords)
            if not store.next_password_sealed:
                await self._propose(ChooseKeyStorePassword(store_id, number, self._new_password(store_id)))
                store = self._current(store_id, number)
            access = open_access(self._consensus.view, self._keyring, store)
            # No HSM has heard of a password that was chosen just now.
            tried = access.passwords[-known:]
            await self._change_password(access, tried, lambda: self._current(store_id, number))
        except NoAccess as reason:
            error = ConnectionErrorCode.INTERNAL_ERROR
            log.warning("custom key store can't be connected", store=store_id, reason=str(reason))
        except Failed as failure:
            error = failure.code
            log.warning("custom key store can't be connected", store=store_id, reason=str(failure))
        await self._propose(EndConnecting(store_id, number, error))

    def _current(self, store_id: str, number: int) -> KeyStoreRecord:
        """The store as it is now. Raises `Over` if its HSMs may not be asked by this node in this attempt."""
        store = load_key_store(self._consensus.view, store_id)
        if store is None or store.state is not ConnectionState.CONNECTING or store.attempt != number:
            raise Over("the attempt is over")
        if self._consensus.leader != self._node or not self._consensus.may_serve():
            raise Over("this node doesn't lead")
        return store

    def _new_password(self, store_id: str) -> bytes:
        """Sealed. Raises `NoAccess`."""
        password = self._entropy.random_bytes(PASSWORD_BYTES).hex().encode()
        nonce, region = self._entropy.random_bytes(NONCE_BYTES), load_region(self._consensus.view)
        generation, owner = 0 if region is None else region.generation, key_store_row(store_id)
        try:
            return seal_secret(
                self._keyring, generation, Purpose.HSM_PASSWORD, secret=password, owner=owner, nonce=nonce
            )
        except GenerationUnknown as unknown:
            raise NoAccess(str(unknown)) from None

    async def _propose(self, body: CommandBody) -> None:
        """Raises `Over` if the region doesn't take it. Whoever leads looks again."""
        with trio.move_on_after(PROPOSAL_S):
            try:
                refusal = (await self._consensus.propose(encode_command(body, self._caller))).error()
            except KmsError as error:
                refusal = error
            if refusal is None:
                return
            raise Over(refusal.message)
        raise Over("the region doesn't answer")

    # The HSMs.

    async def _change_password(
        self, access: StoreAccess, tried: Sequence[str], check: Callable[[], KeyStoreRecord]
    ) -> None:
        """Gives `kmsuser` the next password at one HSM, which tells the others. Raises `Failed`.

        `tried`: the passwords that may be right now. `check` is called before each question, and raises `Over`.
        """
        troubles: dict[NodeId, str] = {}
        are_silent = True
        for member in access.members:
            try:
                spread = await self._change_at(member, access, tried, check)
            except LinkLost as lost:
                troubles[member.node] = str(lost)
                tried = access.passwords  # It may have changed the password before it was lost.
            except HsmRefusal as refusal:
                _raise_if_final(refusal)
                troubles[member.node] = str(refusal)
                are_silent = False
            else:
                await self._tell_missing(spread, access, check)
                return
        code = ConnectionErrorCode.NETWORK_ERRORS if are_silent else ConnectionErrorCode.INSUFFICIENT_CLOUDHSM_HSMS
        raise Failed(code, f"no HSM can be used: {troubles}")

    async def _change_at(
        self, member: HsmMember, access: StoreAccess, tried: Sequence[str], check: Callable[[], KeyStoreRecord]
    ) -> Spread:
        """Raises `HsmRefusal`, `LinkLost` or `Failed`."""
        with trio.move_on_after(HSM_S_MAX):
            check()
            async with connected(
                member, network=self._network, identity=access.identity, tenant_ca=access.tenant_ca
            ) as link:
                await _log_in(link, access, tried, check)
                check()  # An earlier attempt may have come as far. Then this tells HSMs that were away.
                deadline = trio.current_time() + HSM_S_MAX
                return await link.ask(ChangePassword(access.passwords[0]), Spread, deadline=deadline)
        raise LinkLost("the HSM doesn't answer in time")

    async def _tell_missing(self, spread: Spread, access: StoreAccess, check: Callable[[], KeyStoreRecord]) -> None:
        """Changes the password where the other HSMs couldn't: one may be cut off from them, but not from the region."""

        async def tell(member: HsmMember) -> None:
            try:
                await self._change_at(member, access, access.passwords[::-1], check)
            except (HsmRefusal, LinkLost, Failed, Over) as reason:
                log.info("an HSM has missed the new password of kmsuser", hsm=member.node, reason=str(reason))

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + MISSING_S_MAX
            for member in access.members:
                if member.node in spread.missing:
                    nursery.start_soon(tell, member)


async def _log_in(
    link: HsmLink, access: StoreAccess, tried: Sequence[str], check: Callable[[], KeyStoreRecord]
) -> None:
    """With the first password that is right. Raises `HsmRefusal`, `LinkLost` or `Failed`."""
    for password in tried:
        check()
        try:
            deadline = trio.current_time() + HSM_S_MAX
            session = await link.ask(LogIn(KMS_USER, password), Session, deadline=deadline)
        except HsmRefusal as refusal:
            if refusal.code is HsmCode.WRONG_PASSWORD and password != tried[-1]:
                continue
            raise
        if session.cluster_id != access.cluster_id:
            raise Failed(ConnectionErrorCode.CLUSTER_NOT_FOUND, f"the HSM belongs to {session.cluster_id}")
        return


def _raise_if_final(refusal: HsmRefusal) -> None:
    """Raises `Failed` unless another HSM may do what this one refuses."""
    if refusal.code in LOGIN_ERRORS:
        raise Failed(LOGIN_ERRORS[refusal.code], str(refusal)) from None
    if not refusal.retryable:
        raise Failed(ConnectionErrorCode.INTERNAL_ERROR, f"{refusal.code}: {refusal}") from None
