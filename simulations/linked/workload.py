"""Clients that use and manage multi-Region keys in two linked regions, and check every response.

Each new ciphertext is decrypted in the other region immediately, and all are decrypted in both regions at the end. The
workload sees only the API, so it runs against simulated regions and real processes alike.
"""

import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import trio

from keycluster.client.errors import KeyclusterError
from keycluster.cluster.schema.limits import ROTATION_PERIOD_DAYS_MIN
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.key_materials import DisableKeyMaterialRequest, EnableKeyMaterialRequest
from keycluster.simulations import moments
from keycluster.simulations.checkers.history import Call, OutcomeKind, ok, plain
from keycluster.simulations.checkers.materials import (
    MATERIAL_DISABLED,
    check_materials,
    material_of,
    outcome_with_material,
)
from keycluster.simulations.workload.api_client import ApiClient
from keycluster.simulations.workload.step_context import Record

CIPHERTEXTS: Final = "ciphertexts"
CONVERGENCE: Final = "convergence"
REFUSALS: Final = "refusals"

KEYS_IN_USE: Final = 3
"""Steps use only the newest keys, so that they collide with each other."""
MATERIALS_IN_USE: Final = 3
DISABLE_CHANCE: Final = 0.4
ENABLE_CHANCE: Final = 0.4
CALL_S: Final = 2.0
PIN_CHANCE: Final = 0.3  # Chance that a call goes to one chosen node, which may lag.
WRONG_REGION_CHANCE: Final = 0.1
WINDOW_DAYS: Final = 7
POLL_S: Final = 0.5
CONCURRENT_DECRYPTS: Final = 8
FINAL_CALL_S: Final = 30.0

NOT_FOUND: Final = "NotFoundException"
KEY_UNUSABLE: Final = frozenset({NOT_FOUND, "DisabledException", "KMSInvalidStateException", MATERIAL_DISABLED})
WRITE_REFUSED: Final = KEY_UNUSABLE | {
    "AlreadyExistsException",
    "ConflictException",
    "LimitExceededException",
    "UnsupportedOperationException",
    "ValidationException",
}
"""The errors that a write may get because another one came first."""
USES: Final = ("Encrypt", "Decrypt")

Found = Callable[[str, str], None]
"""Takes a checker's name and its finding."""


@dataclass(frozen=True, slots=True)
class Ciphertext:
    key_id: str
    blob: bytes
    plaintext: bytes
    call: Call


class LinkedWorkload:
    """The workload of one run. `clients` has an open client for each of the two regions, by region name."""

    def __init__(self, clients: Mapping[str, ApiClient], record: Record, found: Found, *, rng: random.Random) -> None:
        self.keys: list[str] = []
        self.ciphertexts: list[Ciphertext] = []
        self.forced: set[str] = set()
        """Keys that were promoted by force. Their regions may lack each other's material until they have converged."""
        self._clients = clients
        self._regions = tuple(clients)
        self._record = record
        self._found = found
        self._rng = rng
        self._scheduled: set[tuple[str, str]] = set()
        """The key and region of each deletion that may have been scheduled."""
        self._disabled: dict[tuple[str, str, str], None] = {}
        """The region, key and id of each material that may have been disabled. A set's order would vary."""
        self._steps: dict[Callable[[str], Awaitable[object]], float] = {
            self.use: 50,
            self.rotate: 10,
            self.change_primary: 8,
            self._restore: 12,
            self._delete_replica: 1.5,
            self._delete_primary: 0.5,
            self._disable: 1,
            self._switch_material: 10,
            self._rotate_automatically: 1,
            lambda _: self.create_key(): 1,
        }

    async def run(self, *, seconds: float, clients: int, steps_per_s: float) -> None:
        """Starts steps for `seconds`, at most `clients` at a time, and returns when all have finished."""
        ends = trio.current_time() + seconds

        async def run_client() -> None:
            while (due := trio.current_time() + self._rng.expovariate(steps_per_s / clients)) < ends:
                await trio.sleep_until(due)
                if len(self.keys) < KEYS_IN_USE:
                    await self.create_key()
                else:
                    [step] = self._rng.choices(list(self._steps), list(self._steps.values()))
                    await step(self._rng.choice(self.keys[-KEYS_IN_USE:]))

        async with trio.open_nursery() as nursery:
            for _ in range(clients):
                nursery.start_soon(run_client)

    # Steps

    async def create_key(self) -> None:
        region = self._rng.choice(self._regions)
        _, created = await self._ask(region, wire.CreateKeyRequest(multi_region=True))
        if created is not None:
            key_id = created.key_metadata.key_id
            self.keys.append(key_id)
            await self._ask(region, wire.ReplicateKeyRequest(key_id=key_id, replica_region=self._other(region)))

    async def use(self, key_id: str, region: str | None = None) -> None:
        """Encrypts in one region, and decrypts in the other."""
        region, plaintext = region or self._rng.choice(self._regions), self._rng.randbytes(16)
        call, encrypted = await self._ask(region, wire.EncryptRequest(key_id=key_id, plaintext=plaintext))
        if encrypted is not None:
            ciphertext = Ciphertext(key_id, encrypted.ciphertext_blob, plaintext, call)
            self.ciphertexts.append(ciphertext)
            await self._decrypt(self._other(region), ciphertext)

    async def rotate(self, key_id: str) -> None:
        region = await self._primary(key_id)
        await self._ask(region, wire.RotateKeyOnDemandRequest(key_id=key_id))
        await self.use(key_id, region)

    async def change_primary(self, key_id: str) -> None:
        region = await self._primary(key_id)
        await self._ask(region, wire.UpdatePrimaryRegionRequest(key_id=key_id, primary_region=self._other(region)))

    async def _delete_replica(self, key_id: str) -> None:
        await self._delete(self._other(await self._primary(key_id)), key_id)

    async def _delete_primary(self, key_id: str) -> None:
        await self._delete(await self._primary(key_id), key_id)

    async def _delete(self, region: str, key_id: str) -> None:
        self._scheduled.add((key_id, region))
        await self._ask(region, wire.ScheduleKeyDeletionRequest(key_id=key_id, pending_window_in_days=WINDOW_DAYS))

    async def _disable(self, key_id: str) -> None:
        await self._ask(self._rng.choice(self._regions), wire.DisableKeyRequest(key_id=key_id))

    async def _switch_material(self, key_id: str) -> None:
        """Disables or enables a material in one region, and then decrypts one of its ciphertexts in both."""
        blobs = {material_of(one.blob): one for one in self.ciphertexts if one.key_id == key_id}
        if not blobs:
            return
        region, material_id = self._rng.choice(self._regions), self._rng.choice(list(blobs)[-MATERIALS_IN_USE:])
        if self._rng.random() < DISABLE_CHANCE:
            self._disabled[region, key_id, material_id] = None
            await self._ask(
                region, DisableKeyMaterialRequest(key_id=key_id, key_material_id=material_id, accept_recent_use=True)
            )
        elif self._rng.random() < ENABLE_CHANCE:  # Otherwise replication has had time to undo or spread a write.
            await self._ask(region, EnableKeyMaterialRequest(key_id=key_id, key_material_id=material_id))
        for one in self._regions:
            await self._decrypt(one, blobs[material_id])

    async def _rotate_automatically(self, key_id: str) -> None:
        request = wire.EnableKeyRotationRequest(key_id=key_id, rotation_period_in_days=ROTATION_PERIOD_DAYS_MIN)
        await self._ask(await self._primary(key_id), request)

    async def _restore(self, key_id: str, region: str | None = None) -> None:
        """Takes one step towards an enabled key in the region: replicates it, cancels its deletion or enables it."""
        region = region or self._rng.choice(self._regions)
        call, described = await self._ask(region, wire.DescribeKeyRequest(key_id=key_id))
        state = None if described is None else described.key_metadata.key_state
        if call.code == NOT_FOUND:
            await self._ask(self._other(region), wire.ReplicateKeyRequest(key_id=key_id, replica_region=region))
        if state in ("PendingDeletion", "PendingReplicaDeletion"):
            await self._ask(region, wire.CancelKeyDeletionRequest(key_id=key_id))
        if state in ("PendingDeletion", "PendingReplicaDeletion", "Disabled"):
            await self._ask(region, wire.EnableKeyRequest(key_id=key_id))

    # After the faults

    async def reach_all_nodes(self) -> None:
        """Waits until the clients have reconnected to every node. Raises KeyclusterError."""
        for client in self._clients.values():
            for node in client.nodes:
                await client.ask(wire.ListKeysRequest(limit=1), at=node, seconds=FINAL_CALL_S)

    async def converge(self, *, seconds: float) -> None:
        """Enables every key in both regions, and checks that they come to agree on its primary and its material."""
        problems: dict[str, str] = dict.fromkeys(self.keys, "it wasn't checked in time")
        with trio.move_on_after(seconds):
            while problems:
                for key_id in list(problems):
                    for region in self._regions:
                        await self._restore(key_id, region)
                    problems[key_id] = await self._disagreement(key_id)
                    if not problems[key_id]:
                        del problems[key_id]
                await trio.sleep(POLL_S if problems else 0)
        for key_id, problem in problems.items():
            self._found(CONVERGENCE, f"all is healed, and the regions disagree about {key_id}: {problem}")
        self.forced.clear()

    async def decrypt_all(self) -> int:
        """Enables all materials, and checks that all ciphertexts of existing keys decrypt in both regions. Returns
        their number."""
        await self._enable_materials()
        kept = [one for one in self.ciphertexts if one.key_id in self.keys]
        waiting = ((region, ciphertext) for ciphertext in kept for region in self._regions)

        async def decrypt_some() -> None:
            for region, ciphertext in waiting:
                call = await self._decrypt(region, ciphertext, seconds=FINAL_CALL_S)
                if not call.is_ok and (call.kind is not OutcomeKind.REFUSED or call.code in KEY_UNUSABLE):
                    self._found(CIPHERTEXTS, f"all is healed, and {call.describe()} for {ciphertext.call.describe()}")

        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENT_DECRYPTS):
                nursery.start_soon(decrypt_some)
        return len(kept)

    async def _enable_materials(self) -> None:
        """First checks that each material is still disabled in the regions that have disabled it, and only there."""
        blobs = {material_of(one.blob): one for one in self.ciphertexts}
        kept = [one for one in self._disabled if one[1] in self.keys]
        for _, _, material_id in kept:
            for region in self._regions:
                await self._decrypt(region, blobs[material_id], seconds=FINAL_CALL_S)
        for region, key_id, material_id in kept:
            request = EnableKeyMaterialRequest(key_id=key_id, key_material_id=material_id)
            await self._ask(region, request, seconds=FINAL_CALL_S)
        for region in self._regions:
            for failure in check_materials([one for one in self._record.history.calls if one.client == f"in {region}"]):
                self._found(failure.checker, failure.message)

    async def _disagreement(self, key_id: str) -> str:
        """Describes how the regions differ about a key, or returns "". Forgets a key that both have deleted."""
        answers = [await self._ask(region, wire.DescribeKeyRequest(key_id=key_id)) for region in self._regions]
        if all(call.code == NOT_FOUND for call, _ in answers):
            self.keys.remove(key_id)
            if not any((key_id, region) in self._scheduled for region in self._regions):
                self._found(CIPHERTEXTS, f"{key_id} is gone, and nobody has scheduled its deletion")
            return ""
        if not all(call.is_ok for call, _ in answers):
            return ", ".join(call.describe() for call, _ in answers)
        keys = [described.key_metadata for _, described in answers]
        related = [key.multi_region_configuration for key in keys]
        states, roles = [key.key_state for key in keys], [one.multi_region_key_type for one in related]
        if states != ["Enabled", "Enabled"] or sorted(roles) != ["PRIMARY", "REPLICA"]:
            return f"its states are {states}, and its types {roles}"
        primary = self._regions[roles.index("PRIMARY")]
        for one in related:
            named = one.primary_key.region, [replica.region for replica in one.replica_keys]
            if named != (primary, [self._other(primary)]):
                return f"its primary is in {primary}, and the {one.multi_region_key_type} lists {named}"
        if keys[0].current_key_material_id != keys[1].current_key_material_id:
            return "they encrypt with different material"
        return await self._material_disagreement(key_id)

    async def _material_disagreement(self, key_id: str) -> str:
        materials = []
        for region in self._regions:
            request = wire.ListKeyRotationsRequest(key_id=key_id, include_key_material="ALL_KEY_MATERIAL", limit=1_000)
            call, listed = await self._ask(region, request)
            if listed is None:
                return call.describe()
            materials.append({one.key_material_id: one.key_material_state for one in listed.rotations})
        if materials[0] != materials[1] or not set(materials[0].values()) <= {"CURRENT", "NON_CURRENT"}:
            return f"its materials are {[list(one.values()) for one in materials]}"
        return ""

    # Calls

    async def _decrypt(self, region: str, ciphertext: Ciphertext, *, seconds: float = CALL_S) -> Call:
        request = wire.DecryptRequest(key_id=ciphertext.key_id, ciphertext_blob=ciphertext.blob)
        call, decrypted = await self._ask(region, request, seconds=seconds)
        is_wrong = decrypted is not None and decrypted.plaintext != ciphertext.plaintext
        is_unreadable = call.kind is OutcomeKind.REFUSED and call.code not in KEY_UNUSABLE
        if is_wrong or (is_unreadable and ciphertext.key_id not in self.forced):
            self._found(CIPHERTEXTS, f"{region} can't decrypt {ciphertext.call.describe()}: {call.describe()}")
        return call

    async def _primary(self, key_id: str) -> str:
        """Returns the primary's region according to a random region, and sometimes the wrong one."""
        region = self._rng.choice(self._regions)
        _, described = await self._ask(region, wire.DescribeKeyRequest(key_id=key_id))
        if described is None or self._rng.random() < WRONG_REGION_CHANCE:
            return self._other(region)
        is_primary = described.key_metadata.multi_region_configuration.multi_region_key_type == "PRIMARY"
        return region if is_primary else self._other(region)

    async def _ask(self, region: str, request: wire.Shape, *, seconds: float = CALL_S) -> tuple[Call, Any]:
        """Performs and records a call. The response is None if the call didn't succeed."""
        client = self._clients[region]
        node = self._rng.choice(client.nodes) if self._rng.random() < PIN_CHANCE else None
        call = self._record.begin(f"in {region}", request, key=getattr(request, "key_id", None))
        try:
            response, _ = await client.ask(request, at=node, seconds=seconds)
        except KeyclusterError as error:
            self._record.end(call, outcome_with_material(error), node)
            if call.code == MATERIAL_DISABLED:
                moments.DISABLED_MATERIAL_REFUSED.hit()
            if call.kind is OutcomeKind.REFUSED and not _is_expected(call, str(error)):
                self._found(REFUSALS, f"{call.describe()}: {error}")
            return call, None
        self._record.end(call, ok(plain(response) if call.operation in USES else {}), node)
        return call, response

    def _other(self, region: str) -> str:
        return self._regions[1 - self._regions.index(region)]


def _is_expected(refused: Call, message: str) -> bool:
    """Whether a key's state can explain the error. A key stays usable while its primary changes."""
    if refused.operation not in USES:
        return refused.code in WRITE_REFUSED
    return "is updating" not in message and (refused.code in KEY_UNUSABLE or refused.operation == "Decrypt")
