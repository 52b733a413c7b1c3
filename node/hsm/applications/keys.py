"""The operations on application keys and certificates, with their ownership checks and per-account limits.

An object that an account may not see doesn't exist for it. The caller authenticates the account and writes the log.
"""

import hashlib
import heapq
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec
import trio

from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, Content, HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_applications import (
    OBJECTS_MAX,
    OBJECTS_PER_USER_MAX,
    SHARES_MAX,
    Attributes,
    Creation,
    GenerateKey,
    ImportWrappedKey,
    ObjectInfo,
    StoreCertificate,
    UseKey,
)
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, ObjectFact, ShareFact
from keycluster.cluster.wire.hsm_mechanisms import ImportKey
from keycluster.cluster.wire.hsm_officer import FACTS_MAX
from keycluster.node.hsm.applications.checks import (
    canonical_public_key,
    check_certificate,
    check_operation,
    check_usage,
)
from keycluster.node.hsm.keys import refusal_of
from keycluster.node.hsm.state.masking_keys import MaskingKeys
from keycluster.node.hsm.state.objects import Account, StoredObject, owner_of
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.tenant import KMIP_CLIENT
from keycluster.node.hsm.token.interface import KeyNotAccepted, KeyOperation, MaskedKey, Token, TokenError

NAME_LABEL: Final = b"keycluster/hsm/application-object/1"
TOKEN_CALLS_MAX: Final = 4
"""Concurrent token calls per account. Its other operations wait here, so other accounts don't queue behind them."""
TOKEN_CALL_COST_MAX: Final = 64
RSA_COST: Final = 16
"""The cost of an RSA operation relative to any other, which keeps a token call to a few of them."""
QUEUED_MAX: Final = 4_096
"""Operations of one account that may be waiting or running."""
ROLLBACK_S_MAX: Final = 2.0


@dataclass(slots=True)
class _Queues:
    """One account's work on this member."""

    creations: trio.Lock = field(default_factory=trio.Lock)
    token_calls: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(TOKEN_CALLS_MAX))
    queued: int = 0


class ApplicationKeys:
    """Creates, lists, shares, uses and deletes objects. All methods may raise `HsmRefusal` or `TokenError`."""

    def __init__(
        self, sharing: ReplicatedState, others: PeerConnections, masking: MaskingKeys, *, token: Token, clock: Clock
    ) -> None:
        self._sharing = sharing
        self._objects = sharing.objects
        self._others = others
        self._masking = masking
        self._token = token
        self._clock = clock
        self._queues: defaultdict[Account, _Queues] = defaultdict(_Queues)

    # Reads.

    def visible(self, account: Account, name: bytes) -> ObjectInfo:
        """Describes an object that the account owns, or a key that is shared with it."""
        self._find(account, name)
        return self._describe(account, name)

    def objects(self, account: Account | None, *, after: bytes = b"", limit: int = OBJECTS_MAX) -> list[ObjectInfo]:
        """Lists the objects that the account may see, ordered by name. None stands for the officer, who sees all."""
        stored = self._objects.by_name
        names: Iterable[bytes] = stored if account is None else self._names(account)
        names = (name for name in names if name > after and stored[name].content and stored[name].attributes)
        return [self._describe(account, name) for name in heapq.nsmallest(limit, names)]

    def count(self, account: Account) -> int:
        return sum(self._objects.by_name[name].attributes is not None for name in self._objects.owned[account])

    def _names(self, account: Account) -> set[bytes]:
        stored, names = self._objects.by_name, set(self._objects.owned[account])
        shared_ids: defaultdict[Account, set[bytes]] = defaultdict(set)
        for name in self._objects.shared[account.name]:
            key = stored[name]
            if key.content and key.attributes and key.is_shared_with(account):
                names.add(name)
                shared_ids[owner_of(key.content)].add(key.attributes.id)
        for owner, ids in shared_ids.items():
            names.update(name for name in self._objects.owned[owner] if _is_certificate_of(stored[name], ids))
        return names

    def _describe(self, account: Account | None, name: bytes) -> ObjectInfo:
        stored = self._objects.by_name[name]
        content, attributes = stored.content, stored.attributes
        assert content is not None
        assert attributes is not None
        shares = stored.shares if account in (None, owner_of(content)) else {}
        shared_with = sorted(user for user, share in shares.items() if self._is_in_force(user, share))
        return ObjectInfo(
            name, content.owner, attributes, content.key_type, content.usage, content.public, content.is_imported,
            content.created_at, tuple(shared_with),
        )  # fmt: skip

    def _is_in_force(self, user: str, share: ShareFact) -> bool:
        if user.startswith(KMIP_CLIENT):
            return share.is_shared
        return share.is_shared and self._sharing.crypto_account(user) == Account(user, share.generation)

    def _find(self, account: Account, name: bytes, *, must_own: bool = False) -> ObjectFact:
        stored = self._objects.by_name.get(name)
        if stored is not None and stored.content is not None and stored.attributes is not None:
            if owner_of(stored.content) == account:
                return stored.content
            if stored.is_shared_with(account):
                if must_own:
                    raise HsmRefusal(HsmCode.NOT_ALLOWED, f"only the key's owner, {stored.content.owner}, may do this")
                return stored.content
        raise _not_found(name)

    # Creation.

    async def generate(self, account: Account, request: GenerateKey) -> ObjectInfo:
        check_usage(request.key_type, request.usage)

        async def generate() -> ObjectFact:
            key = await self._token.make_application_key(request.key_type)
            return self._key_record(account, key, request.usage, is_imported=False)

        return await self._create(account, request.creation, request.attributes, generate)

    async def import_key(self) -> ImportKey:
        await self._masking.require()
        return await self._token.import_key()

    async def import_wrapped(self, account: Account, request: ImportWrappedKey) -> ObjectInfo:
        check_usage(request.key_type, request.usage)
        public_key = canonical_public_key(request.key_type, request.public_key)

        async def rewrap() -> ObjectFact:
            try:
                key = await self._token.mask_imported_key(request.key_type, request.wrapped, public_key)
            except KeyNotAccepted:  # One message for every cause, so that the import key is no decryption oracle.
                text = "the key isn't wrapped to this member's import key, or doesn't match its type or public key"
                raise HsmRefusal(HsmCode.INVALID, text) from None
            return self._key_record(account, key, request.usage, is_imported=True)

        return await self._create(account, request.creation, request.attributes, rewrap)

    async def store_certificate(self, account: Account, request: StoreCertificate) -> ObjectInfo:
        check_certificate(request.certificate)

        async def record() -> ObjectFact:
            return ObjectFact(*account, None, 0, b"", request.certificate, True, self._clock.wall())

        return await self._create(account, request.creation, request.attributes, record)

    def _key_record(self, account: Account, key: MaskedKey, usage: int, *, is_imported: bool) -> ObjectFact:
        return ObjectFact(*account, key.key_type, usage, key.wrapped, key.public_key, is_imported, self._clock.wall())

    async def _create(
        self, account: Account, creation: Creation, attributes: Attributes, make: Callable[[], Awaitable[ObjectFact]]
    ) -> ObjectInfo:
        """Stores an object in two AZs and then makes it visible. If either step fails, the object is deleted."""
        await self._masking.require()
        name = _object_name(account, creation.nonce, self._sharing.me.node)
        async with self._queues[account].creations:
            await self._delete_all([_object_name(account, each.nonce, each.member) for each in creation.abandoned])
            if name in self._objects.by_name or self._sharing.store.get(FactKind.OBJECT_DELETED, name):
                raise HsmRefusal(HsmCode.INVALID, "this nonce has been used before")
            self._check_limits(account)
            self._require_other_az(self._others.reached)
            content = await make()
            try:
                record = await self._store(FactKind.APPLICATION_OBJECT, name, content)
                self._require_other_az(await self._others.tell([record]))
                confirmation = await self._store(FactKind.OBJECT_ATTRIBUTES, name, attributes)
                self._require_other_az(await self._others.tell([record, confirmation]))
                return self.visible(account, name)
            except (HsmRefusal, TokenError, trio.Cancelled):
                with trio.move_on_after(ROLLBACK_S_MAX, shield=True), suppress(HsmRefusal):
                    await self._delete_all([name])
                raise

    def _check_limits(self, account: Account) -> None:
        owned = self._objects.owned
        if len(owned[account]) >= OBJECTS_PER_USER_MAX:
            text = f"{account.name} has reached the limit of {OBJECTS_PER_USER_MAX:,} keys and certificates"
            raise HsmRefusal(HsmCode.LIMIT_EXCEEDED, text)
        if len(self._objects.by_name) >= OBJECTS_MAX:
            text = f"the cluster has reached its limit of {OBJECTS_MAX:,} application keys and certificates"
            raise HsmRefusal(HsmCode.LIMIT_EXCEEDED, text)

    def _require_other_az(self, nodes: Iterable[NodeId]) -> None:
        members, az = self._sharing.others(), self._sharing.me.az
        if not any(members[node].az != az for node in nodes if node in members):
            text = f"nothing was created: no member outside AZ {az} can store a second copy"
            raise HsmRefusal(HsmCode.TOO_FEW_COPIES, text)

    async def _store(self, kind: FactKind, name: bytes, content: msgspec.Struct) -> Fact:
        """Signs and stores a record. Its version is the time, so the later update wins even if this member lags."""
        known = self._sharing.store.get(kind, name)
        version = max(self._clock.wall() * 1_000 // SECOND, 1 if known is None else known.version + 1)
        fact = self._sharing.sign(kind, name, content, version=version)
        errors = await self._objects.merge([fact])
        if errors and self._sharing.store.get(kind, name) is None:
            raise errors[0]
        return fact

    # Updates.

    async def set_attributes(self, account: Account, name: bytes, attributes: Attributes) -> Spread:
        self._find(account, name, must_own=True)
        return await self._others.spread(await self._store(FactKind.OBJECT_ATTRIBUTES, name, attributes))

    async def share(self, account: Account, name: bytes, other: Account, *, is_shared: bool) -> Spread:
        if self._find(account, name, must_own=True).key_type is None:
            raise HsmRefusal(HsmCode.INVALID, "a certificate is shared together with the key that has its id")
        if other == account:
            raise HsmRefusal(HsmCode.INVALID, f"{account.name} owns the key")
        if is_shared and len({other.name, *self._describe(account, name).shared_with}) > SHARES_MAX:
            raise HsmRefusal(HsmCode.LIMIT_EXCEEDED, f"a key can be shared with at most {SHARES_MAX} users")
        share = ShareFact(other.generation, is_shared)
        return await self._others.spread(await self._store(FactKind.KEY_SHARE, name + other.name.encode(), share))

    async def delete(self, account: Account | None, name: bytes) -> Spread:
        """Deletes an object as its owner, or as the officer if `account` is None."""
        if self._sharing.store.get(FactKind.OBJECT_DELETED, name) is None:
            if account is not None:
                self._find(account, name, must_own=True)
            elif name not in self._objects.by_name:
                raise _not_found(name)
        return await self._delete_all([name])

    async def delete_owned(self, account: Account) -> Spread:
        return await self._delete_all(sorted(self._objects.owned[account]))

    async def _delete_all(self, names: Sequence[bytes]) -> Spread:
        missing: set[NodeId] = set()
        for start in range(0, len(names), FACTS_MAX):
            tombstones = [self._sharing.sign(FactKind.OBJECT_DELETED, name) for name in names[start:][:FACTS_MAX]]
            await self._objects.merge(tombstones)
            missing |= self._sharing.others().keys() - await self._others.tell(tombstones)
        return Spread(tuple(sorted(missing)))

    # Key operations.

    async def use(self, account: Account, requests: Sequence[UseKey]) -> list[Content | HsmRefusal]:
        """Performs a batch of operations. Never raises: errors are returned as results."""
        queues = self._queues[account]
        if queues.queued + len(requests) > QUEUED_MAX:
            return [HsmRefusal(HsmCode.THROTTLED, f"{account.name} has too many operations in flight")] * len(requests)
        results: dict[int, Content | HsmRefusal] = {}
        calls: list[dict[int, KeyOperation]] = []
        cost = TOKEN_CALL_COST_MAX
        for index, request in enumerate(requests):
            try:
                operation = self._prepare(account, request)
            except HsmRefusal as refusal:
                results[index] = refusal
                continue
            if cost >= TOKEN_CALL_COST_MAX:
                calls.append({})
                cost = 0
            calls[-1][index] = operation
            cost += RSA_COST if operation.key_type.is_rsa else 1
        queues.queued += len(requests)
        try:
            if len(calls) == 1:
                await self._operate(queues, calls[0], results)
            else:
                async with trio.open_nursery() as nursery:
                    for call in calls:
                        nursery.start_soon(self._operate, queues, call, results)
        finally:
            queues.queued -= len(requests)
        return [results[index] for index in range(len(requests))]

    def _prepare(self, account: Account, request: UseKey) -> KeyOperation:
        content = self._find(account, request.name)
        if content.key_type is None:
            raise HsmRefusal(HsmCode.MECHANISM_INVALID, "this object is a certificate, not a key")
        check_operation(content.key_type, content.usage, request.operation)
        return KeyOperation(request.name, content.key_type, request.operation)

    async def _operate(
        self, queues: _Queues, call: dict[int, KeyOperation], results: dict[int, Content | HsmRefusal]
    ) -> None:
        outputs: Sequence[bytes | TokenError]
        async with queues.token_calls:
            try:
                outputs = await self._token.operate(list(call.values()))
            except TokenError as error:
                outputs = [error] * len(call)
        for index, output in zip(call, outputs, strict=True):
            results[index] = Content(output) if isinstance(output, bytes) else refusal_of(output)


def _object_name(account: Account, nonce: bytes, member: NodeId) -> bytes:
    """Derives a name that no other account or member can produce, so that no object can replace or delete another."""
    return hashlib.sha256(msgspec.msgpack.encode((NAME_LABEL, *account, nonce, member))).digest()[:KEY_NAME_BYTES]


def _is_certificate_of(stored: StoredObject, ids: set[bytes]) -> bool:
    if stored.content is None or stored.attributes is None or stored.content.key_type is not None:
        return False
    return bool(stored.attributes.id) and stored.attributes.id in ids


def _not_found(name: bytes) -> HsmRefusal:
    return HsmRefusal(HsmCode.KEY_NOT_FOUND, f"there is no key or certificate {name.hex()}")
