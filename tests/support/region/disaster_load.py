"""A load of creations, rotations and revocations that records each response, to check a restored region against."""

import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from random import Random

import trio

from keycluster import KeyClient
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import read_endpoints
from keycluster.client.errors import DeadlineExceeded, NodesUnreachable
from keycluster.cluster.wire import errors
from tests.support.region.archived_region import ArchivedRegion

ACCOUNT = "123456789012"
CALLERS = 12
PAUSE_S = 0.05
RECENT_KEYS = 12
EXPECTED = (
    *(errors.DisabledException, errors.ConflictException, errors.LimitExceededException),  # Callers share their keys.
    *(errors.KeyUnavailableException, errors.DependencyTimeoutException, DeadlineExceeded, NodesUnreachable),
)


@dataclass
class TrackedKey:
    """A key that CreateKey returned. Times are those of the responses, by the monotonic clock."""

    id: str
    created: float
    material: str | None
    """The id of its first material."""
    disabled: float | None = None
    data_keys: list = field(default_factory=list, repr=False)


@dataclass
class TrackedAccessKey:
    credentials: Credentials
    created: float
    is_spared: bool
    """Whether it is never deactivated, to show that the others are rejected for that reason."""
    deactivated: float | None = None


@dataclass
class Losses:
    """The differences between the responses and a restored region. Ages are in seconds before the loss."""

    key_ages: list[float] = field(default_factory=list)
    access_key_ages: list[float] = field(default_factory=list)
    revocation_ages: list[float] = field(default_factory=list)
    ciphertexts_of_missing_keys: int = 0
    ciphertexts_of_restored_keys: int = 0


class DisasterLoad:
    """Its records outlive a restore, so each check also covers the keys and ciphertexts of all earlier rounds."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.keys: list[TrackedKey] = []
        self.access_keys: list[TrackedAccessKey] = []
        self.counts = dict.fromkeys(("keys", "ciphertexts", "under rotated material", "revocations"), 0)

    async def run(self, client: KeyClient) -> None:
        """Runs until it is cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(self._call, client)

    async def _call(self, client: KeyClient) -> None:
        steps = {self._create: 6, self._use: 8, self._rotate: 3, self._disable: 1, self._deactivate: 1}
        while True:
            step = self._random.choices(list(steps), list(steps.values()))[0] if self.keys else self._create
            with suppress(*EXPECTED):
                await step(client)
            await trio.sleep(self._random.uniform(0, 2 * PAUSE_S))

    def _some_key(self) -> TrackedKey:
        return self._random.choice(self._random.choice([self.keys, self.keys[-RECENT_KEYS:]]))

    async def _create(self, client: KeyClient) -> None:
        created = (await client.create_key()).key_metadata
        self.keys.append(key := TrackedKey(created.key_id, time.monotonic(), created.current_key_material_id))
        self.counts["keys"] += 1
        await self._use(client, key)

    async def _use(self, client: KeyClient, key: TrackedKey | None = None) -> None:
        key = key or self._some_key()
        data_key = await client.generate_data_key(key_id=key.id, key_spec="AES_256")
        key.data_keys.append(data_key)
        self.counts["ciphertexts"] += 1
        self.counts["under rotated material"] += data_key.key_material_id != key.material

    async def _rotate(self, client: KeyClient) -> None:
        """Uses the key right away, when its new material is least likely to be archived."""
        key = self._some_key()
        await client.rotate_key_on_demand(key_id=key.id)
        for _ in range(5):
            await self._use(client, key)
            await trio.sleep(PAUSE_S)

    async def _disable(self, client: KeyClient) -> None:
        key = self._some_key()
        await client.disable_key(key_id=key.id)
        key.disabled = key.disabled or time.monotonic()
        self.counts["revocations"] += 1

    async def _deactivate(self, client: KeyClient) -> None:
        """Creates an access key, and deactivates an earlier one."""
        active = [one for one in self.access_keys if not one.is_spared and one.deactivated is None]
        created = await client.create_access_key(account=ACCOUNT)
        credentials = Credentials(created.access_key_id, created.secret_access_key)
        self.access_keys.append(TrackedAccessKey(credentials, time.monotonic(), is_spared=not self.access_keys))
        if active:
            await client.deactivate_access_key(access_key_id=active[0].credentials.access_key_id)
            active[0].deactivated = active[0].deactivated or time.monotonic()
            self.counts["revocations"] += 1

    async def compare(self, region: ArchivedRegion, lost_at: float) -> Losses:
        """Decrypts every ciphertext, and tries every revocation. Enables all keys, and forgets the missing ones."""
        losses, left = Losses(), iter(list(self.keys))

        async def compare_keys() -> None:
            for key in left:
                await self._compare_key(client, key, lost_at, losses)

        async with region.client() as client, trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(compare_keys)
        for one in self.access_keys:
            if one.deactivated is not None and await _is_accepted(region, one.credentials):
                losses.revocation_ages.append(lost_at - one.deactivated)
            elif one.is_spared and not await _is_accepted(region, one.credentials):
                losses.access_key_ages.append(lost_at - one.created)
        self.access_keys.clear()
        return losses

    async def _compare_key(self, client: KeyClient, key: TrackedKey, lost_at: float, losses: Losses) -> None:
        try:
            is_enabled = (await client.describe_key(key_id=key.id)).key_metadata.enabled
        except errors.NotFoundException:
            losses.key_ages.append(lost_at - key.created)
            losses.ciphertexts_of_missing_keys += len(key.data_keys)
            self.keys.remove(key)
            return
        if not is_enabled:
            await client.enable_key(key_id=key.id)
        elif key.disabled is not None:
            losses.revocation_ages.append(lost_at - key.disabled)
        key.disabled = None
        for data_key in key.data_keys:
            try:
                plaintext = (await client.decrypt(ciphertext_blob=data_key.ciphertext_blob)).plaintext
            except errors.InvalidCiphertextException:
                plaintext = None
            losses.ciphertexts_of_restored_keys += plaintext != data_key.plaintext


async def _is_accepted(region: ArchivedRegion, credentials: Credentials) -> bool:
    endpoints = replace(read_endpoints(region.endpoints), credentials=credentials)
    with suppress(errors.UnrecognizedClientException):
        async with KeyClient(endpoints, timeout=30) as client:
            await client.list_keys(limit=1)
            return True
    return False
