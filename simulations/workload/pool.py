"""What the clients of an account know together: keys, ciphertexts and aliases, and what they believe of their states.

Beliefs only make useful choices likelier; no checker uses them. They come from answers as they arrive, so two
simultaneous changes may leave a wrong one.
"""

import random
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.records import EXTERNAL
from keycluster.cluster.schema.services import is_managed
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape

REPEATS_KEPT: Final = 24
"""Changes that may be repeated. A region remembers them for ten minutes, and a run's last few are far younger."""


class Belief(Enum):
    """A key's state when it was last heard of."""

    ENABLED = "enabled"
    DISABLED = "disabled"
    PENDING = "pending deletion"


@dataclass(slots=True)
class KnownKey:
    """A key that some client has been told of."""

    key_id: str
    arn: str
    belief: Belief = Belief.ENABLED
    store: str | None = None
    """The custom key store that it is in."""

    def alias_arn(self, alias: str) -> str:
        """An alias has the same account and region as its key."""
        return f"{self.arn.rpartition(':')[0]}:{alias}"


@dataclass(frozen=True, slots=True)
class KnownBlob:
    """A ciphertext from an answer, with what is needed to decrypt it."""

    blob: bytes = field(repr=False)
    key_id: str
    context: dict[str, str] | None


@dataclass(slots=True)
class Change:
    """A change that was requested, whatever its outcome. Requested again under the same id, it is the same change."""

    api: str
    """The API that was used (`ApiClient.kind`), to which the request id belongs."""
    request: Shape
    request_id: bytes
    is_made: bool = False
    """Whether an answer has confirmed it."""


class Pool:
    """The pools of one run. `aliases`: the names that the clients of each account use."""

    def __init__(self, aliases: tuple[str, ...]) -> None:
        self._aliases = aliases
        self._accounts: dict[str, AccountPool] = {}

    def of(self, account: str) -> "AccountPool":
        if account not in self._accounts:
            self._accounts[account] = AccountPool(self._aliases)
        return self._accounts[account]

    def of_another(self, rng: random.Random, account: str) -> "AccountPool | None":
        """The pool of any other account that has a key. None if there is none."""
        others = [pool for name, pool in self._accounts.items() if name != account and pool.keys]
        return rng.choice(others) if others else None

    @property
    def keys(self) -> "list[KnownKey]":
        """The keys of all accounts."""
        return [key for pool in self._accounts.values() for key in pool.keys]

    @property
    def imported(self) -> list[str]:
        """Likewise."""
        return [key_id for pool in self._accounts.values() for key_id in pool.imported]


class AccountPool:
    """The pool of one account."""

    def __init__(self, aliases: tuple[str, ...]) -> None:
        self.aliases = aliases
        self.targets: dict[str, str] = {}
        """Key ids by alias, for aliases that are believed to exist."""
        self.keys: list[KnownKey] = []
        """The symmetric ones with the region's own material or in its HSMs, which all steps share."""
        self.imported: list[str] = []
        """Ids of keys of origin EXTERNAL."""
        self.blobs: list[KnownBlob] = []
        self.changes: deque[Change] = deque(maxlen=REPEATS_KEPT)
        self.creating = 0
        """CreateKey calls under way."""
        self.key_store = ""
        """The id of the account's custom key store, if it has one."""
        self._by_id: dict[str, KnownKey] = {}
        self._key_of_blob: dict[bytes, str] = {}

    # Choices

    def key(self, rng: random.Random, *beliefs: Belief) -> KnownKey | None:
        """A key that is believed to be in one of these states. If there is none, any key; None if there are no keys
        yet."""
        fit = [key for key in self.keys if key.belief in beliefs]
        return rng.choice(fit or self.keys) if self.keys else None

    def find(self, key_id: str) -> KnownKey | None:
        return self._by_id.get(key_id)

    def blob(self, rng: random.Random, *, usable: bool) -> KnownBlob | None:
        """`usable`: a blob whose key is believed to be enabled, if there is one."""
        if not self.blobs:
            return None
        chosen = rng.choice(self.blobs)
        if usable:
            for _ in range(4):
                key = self._by_id.get(chosen.key_id)
                if key is not None and key.belief is Belief.ENABLED:
                    break
                chosen = rng.choice(self.blobs)
        return chosen

    def reference(self, rng: random.Random, key: KnownKey, *, aliases: bool) -> str:
        """Names the key by id, ARN, or an alias that is believed to point at it."""
        names = [alias for alias, target in self.targets.items() if target == key.key_id] if aliases else []
        if names and rng.random() < 0.5:
            alias = rng.choice(names)
            return rng.choice((alias, key.alias_arn(alias)))
        return rng.choice((key.key_id, key.arn))

    # Subjects of calls

    @contextmanager
    def expecting(self, request: Shape) -> Iterator[None]:
        """Surrounds a call: a key that it is about to create counts already."""
        is_creation = isinstance(request, wire.CreateKeyRequest)
        self.creating += is_creation
        try:
            yield
        finally:
            self.creating -= is_creation

    def about(self, request: Shape) -> str | None:
        """The subject by which a history is partitioned (`Call.key`): a key's id or an alias."""
        match request:
            case wire.CreateAliasRequest() | wire.UpdateAliasRequest() | wire.DeleteAliasRequest():
                return request.alias_name
            case wire.DecryptRequest():
                return self._key_of_blob.get(request.ciphertext_blob or b"") or bare(request.key_id)
            case wire.ReEncryptRequest():
                return bare(request.destination_key_id)
            case _:
                return bare(getattr(request, "key_id", None))

    # Answers

    def learn(self, request: Shape, response: Shape) -> str | None:
        """Takes note of an answer. Returns the id of the key that it created, if it did."""
        match request, response:
            case wire.CreateKeyRequest(), wire.CreateKeyResponse():
                return self._learn_key(response.key_metadata)
            case wire.DescribeKeyRequest(), wire.DescribeKeyResponse():
                self._learn_state(response.key_metadata)
            case (wire.EncryptRequest() | wire.GenerateDataKeyRequest(), _) if isinstance(
                response, wire.EncryptResponse | wire.GenerateDataKeyResponse
            ):
                self._learn_blob(response.ciphertext_blob, response.key_id, request.encryption_context)
            case wire.GenerateDataKeyWithoutPlaintextRequest(), wire.GenerateDataKeyWithoutPlaintextResponse():
                self._learn_blob(response.ciphertext_blob, response.key_id, request.encryption_context)
            case wire.ReEncryptRequest(), wire.ReEncryptResponse():
                self._learn_blob(response.ciphertext_blob, response.key_id, request.destination_encryption_context)
            case wire.CreateAliasRequest() | wire.UpdateAliasRequest(), _:
                self.targets[request.alias_name] = bare(request.target_key_id) or ""
            case wire.DeleteAliasRequest(), _:
                self.targets.pop(request.alias_name, None)
            case wire.EnableKeyRequest(), _:
                self._believe(request.key_id, Belief.ENABLED)
            case wire.DisableKeyRequest() | wire.CancelKeyDeletionRequest(), _:
                self._believe(request.key_id, Belief.DISABLED)
            case wire.ScheduleKeyDeletionRequest(), _:
                self._believe(request.key_id, Belief.PENDING)
        return None

    def _learn_key(self, metadata: wire.KeyMetadata) -> str:
        """A repeated CreateKey answers with the same key again."""
        is_shared = metadata.key_spec == SYMMETRIC_DEFAULT and metadata.origin != EXTERNAL
        if is_shared and metadata.key_id not in self._by_id:
            key = KnownKey(metadata.key_id, metadata.arn, store=metadata.custom_key_store_id)
            self._by_id[key.key_id] = key
            self.keys.append(key)
        return metadata.key_id

    def _learn_state(self, metadata: wire.KeyMetadata) -> None:
        beliefs = {
            "Enabled": Belief.ENABLED,
            "Disabled": Belief.DISABLED,
            "PendingDeletion": Belief.PENDING,
        }
        if metadata.key_state in beliefs:  # While its store is disconnected, nothing is said of the key's own state.
            self._believe(metadata.key_id, beliefs[metadata.key_state])

    def _believe(self, key_id: str, belief: Belief) -> None:
        known = self._by_id.get(bare(key_id) or "")
        if known is not None:
            known.belief = belief

    def _learn_blob(self, blob: bytes, arn: str, context: dict[str, str] | None) -> None:
        """Leaves out what an AWS managed key has encrypted: its service alone can open that. Imported material may be
        gone."""
        key_id = bare(arn) or ""
        if is_managed(key_id) or key_id in self.imported:
            return
        self._key_of_blob[blob] = key_id
        self.blobs.append(KnownBlob(blob, key_id, context))


def bare(reference: str | None) -> str | None:
    """A key's id or an alias' name, without the ARN around it."""
    if reference is None or not reference.startswith("arn:"):
        return reference
    return reference.rpartition(":")[2].removeprefix("key/")
