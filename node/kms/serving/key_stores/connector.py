"""Connects custom key stores, on the leader. ConnectCustomKeyStore only requests this and returns immediately.

The leader logs in to an HSM as `kmsuser` and changes its password to one that only the region knows. The new password
is committed to the Raft log, encrypted, before any HSM receives it. So after any crash the region has two passwords,
one of which is correct, and the next leader continues with them.

An attempt's result (`EndConnecting`) counts only if it is still the latest attempt. If the store is disconnected
meanwhile, the attempt is cancelled in the same step that makes the disconnection visible (rule L5). Every request to an
HSM is sent under the serving lease (rule L3).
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
from keycluster.cluster.schema.key_stores.records import (
    ConnectionErrorCode,
    ConnectionState,
    KeyStoreRecord,
    key_store_row,
    load_key_store,
)
from keycluster.cluster.schema.key_stores.stores import ChooseKeyStorePassword, EndConnecting
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.hsm import (
    KMS_USER,
    ChangePassword,
    HsmCode,
    HsmRefusal,
    LogIn,
    Session,
    Spread,
    check_link_version,
)
from keycluster.host.dialling.resolver import excluding_lookups
from keycluster.node.common.hsm_protocol.link_client import HsmLink, HsmMember, LinkLost, connected
from keycluster.node.kms.serving.key_stores.access import NoAccess, StoreAccess, open_access
from keycluster.node.kms.serving.key_stores.connected_stores import all_stores
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import is_final

LOOK_EVERY_S: Final = 1.0
"""Polling interval. A new leader resumes its predecessor's attempts within this time."""
PROPOSAL_S: Final = 10.0
HSM_S_MAX: Final = 30.0
"""Timeout per HSM for TCP, TLS, login and the password change, which hashes passwords and contacts the other HSMs."""
MISSING_S_MAX: Final = 10.0
"""Timeout for changing the password directly on HSMs that their peers couldn't reach. Usually the region can't reach
those HSMs either."""
PASSWORD_BYTES: Final = 16
"""Random bytes per password. They give 32 hexadecimal digits, the longest password that CloudHSM allows."""

log = structlog.get_logger(__name__)

LOGIN_ERRORS: Final = {
    HsmCode.WRONG_PASSWORD: ConnectionErrorCode.INVALID_CREDENTIALS,
    HsmCode.USER_NOT_FOUND: ConnectionErrorCode.USER_NOT_FOUND,
    HsmCode.USER_LOCKED: ConnectionErrorCode.USER_LOCKED_OUT,
    HsmCode.USER_LOGGED_IN: ConnectionErrorCode.USER_LOGGED_IN,
}
"""Errors that apply to the whole cluster. Trying another HSM could only lock the user out."""


class ConnectFailed(Exception):
    """The store can't be connected."""

    def __init__(self, code: ConnectionErrorCode, reason: str) -> None:
        super().__init__(f"{code}: {reason}")
        self.code = code


class AttemptSuperseded(Exception):
    """This node must abandon the attempt: it was superseded, or the node can no longer act as the leader."""


@dataclass(slots=True)
class _Attempt:
    """A connection attempt that is running on this node."""

    number: int
    scope: trio.CancelScope


class KeyStoreConnector:
    """The actor that connects stores. It runs on every node, acts only on the leader, and is safe to restart."""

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
        """Ids of the stores that are CONNECTING in the applied state."""
        self._attempts: dict[str, _Attempt] = {}
        self._wakes = trio.Event()
        self.clear()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Starts attempts when a store changes, and polls while any store is connecting. Runs until cancelled."""
        self._attempts.clear()
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                self._wakes = trio.Event()
                self._poll(nursery)
                with trio.move_on_after(LOOK_EVERY_S if self._connecting else inf):
                    await self._wakes.wait()

    def _poll(self, nursery: trio.Nursery) -> None:
        for store_id in sorted(self._connecting - self._attempts.keys()):
            store = load_key_store(self._consensus.view, store_id)
            if store is not None and self._consensus.leader == self._node:
                attempt = self._attempts[store_id] = _Attempt(store.attempt, trio.CancelScope())
                nursery.start_soon(self._run_attempt, store_id, attempt)

    # The `StateCache` interface.

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table == Table.KEY_STORES:
                self._follow(row.decode())

    def clear(self) -> None:
        for store_id in {*self._connecting, *all_stores(self._consensus.view)}:
            self._follow(store_id)

    def _follow(self, store_id: str) -> None:
        """Notes whether a store is CONNECTING after its record changed, and cancels a connection attempt that is
        obsolete. No other task runs between the change and the cancellation."""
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
        except AttemptSuperseded as reason:
            log.info("abandoned an attempt to connect a custom key store", store=store_id, reason=str(reason))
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
            if not await is_final(self._consensus):
                raise AttemptSuperseded("the new password isn't settled")
            # No HSM has received a password that was only just chosen, so don't try it.
            tried = access.passwords[-known:]
            await self._change_password(access, tried, lambda: self._current(store_id, number))
        except NoAccess as reason:
            error = ConnectionErrorCode.INTERNAL_ERROR
            log.warning("custom key store can't be connected", store=store_id, reason=str(reason))
        except ConnectFailed as failure:
            error = failure.code
            log.warning("custom key store can't be connected", store=store_id, reason=str(failure))
        await self._propose(EndConnecting(store_id, number, error))

    def _current(self, store_id: str, number: int) -> KeyStoreRecord:
        """Returns the store's current record. Raises `AttemptSuperseded` if this node may no longer contact its HSMs in
        this attempt."""
        store = load_key_store(self._consensus.view, store_id)
        if store is None or store.state is not ConnectionState.CONNECTING or store.attempt != number:
            raise AttemptSuperseded("the attempt was superseded")
        if self._consensus.leader != self._node or not self._consensus.may_serve():
            raise AttemptSuperseded("this node isn't the leader")
        return store

    def _new_password(self, store_id: str) -> bytes:
        """Generates a password and returns it encrypted. Raises `NoAccess`."""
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
        """Proposes a command. Raises `AttemptSuperseded` if it fails or times out; the current leader then retries the
        attempt."""
        with trio.move_on_after(PROPOSAL_S):
            try:
                refusal = (await self._consensus.propose(encode_command(body, self._caller))).error()
            except KmsError as error:
                refusal = error
            if refusal is None:
                return
            raise AttemptSuperseded(refusal.message)
        raise AttemptSuperseded("the proposal timed out")

    # The HSMs.

    async def _change_password(
        self, access: StoreAccess, tried: Sequence[str], check: Callable[[], KeyStoreRecord]
    ) -> None:
        """Sets the new password of `kmsuser` on one HSM, which replicates it to the others. Raises `ConnectFailed`.

        `tried` lists the passwords that may currently be valid. `check` is called before each request, and may raise
        `AttemptSuperseded`.
        """
        troubles: dict[NodeId, str] = {}
        are_silent = True
        for member in access.members:
            try:
                spread = await self._change_at(member, access, tried, check)
            except LinkLost as lost:
                troubles[member.node] = str(lost)
                tried = access.passwords  # It may have changed the password before the link was lost.
            except HsmRefusal as refusal:
                _raise_if_final(refusal)
                troubles[member.node] = str(refusal)
                are_silent = False
            else:
                await self._tell_missing(spread, access, check)
                return
        code = ConnectionErrorCode.NETWORK_ERRORS if are_silent else ConnectionErrorCode.INSUFFICIENT_CLOUDHSM_HSMS
        raise ConnectFailed(code, f"no HSM can be used: {troubles}")

    async def _change_at(
        self, member: HsmMember, access: StoreAccess, tried: Sequence[str], check: Callable[[], KeyStoreRecord]
    ) -> Spread:
        """Logs in to one HSM and changes the password. Raises `HsmRefusal`, `LinkLost` or `ConnectFailed`."""
        with trio.move_on_after(HSM_S_MAX) as timeout, excluding_lookups(timeout):
            check()
            async with connected(
                member, network=self._network, identity=access.identity, tenant_ca=access.tenant_ca
            ) as link:
                await _log_in(link, access, tried, check)
                # If an earlier attempt already changed it, repeating the change updates the HSMs that were down.
                check()
                deadline = trio.current_time() + HSM_S_MAX
                return await link.ask(ChangePassword(access.passwords[0]), Spread, deadline=deadline)
        raise LinkLost("the HSM didn't respond in time")

    async def _tell_missing(self, spread: Spread, access: StoreAccess, check: Callable[[], KeyStoreRecord]) -> None:
        """Changes the password directly on the HSMs that are cut off from their peers but reachable from the region."""

        async def tell(member: HsmMember) -> None:
            try:
                await self._change_at(member, access, access.passwords[::-1], check)
            except (HsmRefusal, LinkLost, ConnectFailed, AttemptSuperseded) as reason:
                log.info("an HSM has missed the new password of kmsuser", hsm=member.node, reason=str(reason))

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + MISSING_S_MAX
            for member in access.members:
                if member.node in spread.missing:
                    nursery.start_soon(tell, member)


async def _log_in(
    link: HsmLink, access: StoreAccess, tried: Sequence[str], check: Callable[[], KeyStoreRecord]
) -> None:
    """Logs in with the first password that works. Raises `HsmRefusal`, `LinkLost` or `ConnectFailed`."""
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
            raise ConnectFailed(ConnectionErrorCode.CLUSTER_NOT_FOUND, f"the HSM belongs to {session.cluster_id}")
        check_link_version(session.member, session.version)  # Otherwise the store would connect, but serve nothing.
        return


def _raise_if_final(refusal: HsmRefusal) -> None:
    """Raises `ConnectFailed` unless the request may succeed on another HSM."""
    if refusal.code in LOGIN_ERRORS:
        raise ConnectFailed(LOGIN_ERRORS[refusal.code], str(refusal)) from None
    if not refusal.retryable and refusal.code is not HsmCode.NOT_ENABLED:  # Another HSM may have been upgraded.
        raise ConnectFailed(ConnectionErrorCode.INTERNAL_ERROR, f"{refusal.code}: {refusal}") from None
