"""Creates, uses and deletes the cluster's keys on this HSM node."""

from collections.abc import Sequence
from math import inf
from typing import Final

import trio

from keycluster.cluster.environment import Clock
from keycluster.cluster.wire.hsm import (
    SEALED_OVERHEAD_BYTES,
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    HsmMessage,
    HsmRefusal,
    KeyMade,
    Keys,
    ListKeys,
    MakeKey,
    Spread,
)
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, KeyFact
from keycluster.cluster.wire.hsm_officer import DescribeKeys, KeyDescribed, KeysDescribed
from keycluster.node.common.hsm_protocol.facts import (
    KMIP_KEY,
    content_of,
    device_key_of,
    device_serial,
    masking_generation,
)
from keycluster.node.hsm.double_encryption import DoubleEncryption, Output, PlannedUse, is_ciphertext_of
from keycluster.node.hsm.encryption_budget import EncryptionBudget
from keycluster.node.hsm.fresh_material import HELD, is_original, precedence, released
from keycluster.node.hsm.state.backup_gate import BackupGate
from keycluster.node.hsm.state.durability import AZS_MIN
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.device.client import DeviceOverloaded
from keycluster.node.hsm.token.interface import (
    CiphertextRefused,
    KeyMissing,
    MechanismRefused,
    Token,
    TokenError,
    TokenFull,
    Use,
)

_CODES: Final = {
    KeyMissing: HsmCode.KEY_NOT_FOUND,
    CiphertextRefused: HsmCode.CIPHERTEXT_INVALID,
    MechanismRefused: HsmCode.MECHANISM_INVALID,
    TokenFull: HsmCode.TOKEN_FULL,
    DeviceOverloaded: HsmCode.THROTTLED,
}

Result = HsmMessage | HsmRefusal


class TenantKeys:
    """Creates, uses and deletes custom key stores' AES keys. All methods may raise `HsmRefusal` or `TokenError`."""

    def __init__(
        self,
        sharing: ReplicatedState,
        others: PeerConnections,
        encryptions: EncryptionBudget,
        *,
        token: Token,
        double: DoubleEncryption,
        clock: Clock,
        backups: BackupGate,
    ) -> None:
        self._sharing = sharing
        self._others = others
        self._encryptions = encryptions
        self._token = token
        self._double = double
        self._clock = clock
        self._backups = backups

    # Writes.

    async def make(self, request: MakeKey, request_id: bytes, *, is_additional: bool = False) -> KeyMade:
        """Creates and replicates an AES key. Idempotent: a retry sends the existing key to the members that lack it."""
        if request.key not in self._sharing.keys:
            self._backups.refuse_if_failing()  # Or each attempt during an outage would leave an orphan.
        await self._sharing.new_key(
            request.key, request_id=request_id, made_at=self._clock.wall(), is_additional=is_additional
        )
        if request.key not in self._sharing.keys:
            raise HsmRefusal(HsmCode.INVALID, f"key {request.key.hex()} was deleted, and its name can't be reused")
        azs = await self._spread(request.key)
        if len(azs) < AZS_MIN:
            raise HsmRefusal(
                HsmCode.TOO_FEW_COPIES, f"the key is only in {' and '.join(azs)}: no member in another AZ can store it"
            )
        if request.key == KMIP_KEY:  # The backup of a KMIP object has the key that encrypts it.
            return KeyMade(azs)
        # The material is stored already, but no KMS key has it until the region gets this response.
        async with self._backups.ahead_of():
            return KeyMade(azs)

    async def _spread(self, key: bytes) -> tuple[str, ...]:
        """Replicates a key to all members, and returns the AZs that are known to have it on disk.

        A key can have several versions of its material. All versions are sent, and the result lists the AZs of the most
        widely stored version.
        """
        found: tuple[str, ...] = ()
        for material, fact in list(self._sharing.keys.get(key, {}).items()):
            members = self._sharing.others()
            azs = {members[node].az for node in await self._others.tell([fact]) if node in members}
            found = max(found, await self._sharing.note_azs(material, azs), key=len)
        return found

    async def delete(self, request: DeleteKey, *, is_officer: bool = False) -> Spread:
        if is_officer and request.key in self._sharing.objects.by_name:
            text = (
                f"{request.key.hex()} is an application key or certificate: `keycluster hsm user delete-key` deletes it"
            )
            raise HsmRefusal(HsmCode.INVALID, text)
        known = self._sharing.store.get(FactKind.KEY_DELETED, request.key)
        if known is None:
            known = await self._sharing.say(FactKind.KEY_DELETED, request.key, b"")
        return await self._others.spread(known)

    # Reads.

    def names(self, request: ListKeys) -> Keys:
        names = [name for name in self._names(request.after, request.limit + 1) if name != KMIP_KEY]
        return Keys(tuple(names[: request.limit]))

    def describe(self, request: DescribeKeys) -> KeysDescribed:
        return KeysDescribed(tuple(map(self._describe, self._names(request.after, request.limit))))

    def _names(self, after: bytes, limit: int) -> Sequence[bytes]:
        return sorted(name for name in self._sharing.keys if name > after)[:limit]

    def _describe(self, key: bytes) -> KeyDescribed:
        facts = self._sharing.keys[key]
        contents = (content_of(fact, KeyFact) for fact in facts.values())
        first = min(contents, key=lambda content: (content.request_id == HELD, content.made_at))
        states = [self._sharing.store.keys[material] for material in facts]
        is_safe = any(len(state.azs) >= AZS_MIN for state in states)
        return KeyDescribed(key, first.made_at, first.request_id, sum(state.used for state in states), is_safe)

    # Encryption and decryption.

    async def use(self, requests: Sequence[Encrypt | Decrypt], deadline: float = inf) -> list[Result]:
        """Executes a batch of encryptions and decryptions. Never raises: errors are returned as results."""
        results: list[Result | None] = [None] * len(requests)
        single: dict[int, PlannedUse] = {}
        double: dict[tuple[DeviceKey, bool], dict[int, PlannedUse]] = {}
        for place, request in enumerate(requests):
            try:
                device_key, planned = await self._prepare(request)
            except HsmRefusal as refusal:
                results[place] = refusal
            else:
                batch = single if device_key is None else double.setdefault((device_key, planned.use.encrypts), {})
                batch[place] = planned

        answers = await self._carry_out([each.use for each in single.values()])
        for (place, planned), answer in zip(single.items(), answers, strict=True):
            results[place] = self._result(requests[place].key, await self._with_alternatives(planned, answer))

        async def use_device(device_key: DeviceKey, encrypts: bool, batch: dict[int, PlannedUse]) -> None:
            run = self._double.encrypt if encrypts else self._double.decrypt
            try:
                outcomes = await run(device_key, list(batch.values()), deadline)
            except TokenError as error:
                outcomes = [error] * len(batch)
            for place, outcome in zip(batch, outcomes, strict=True):
                results[place] = self._result(requests[place].key, outcome)

        if double:  # Concurrently, or the first batch's results would expire while the second waits for the device.
            async with trio.open_nursery() as nursery:
                for (device_key, encrypts), batch in double.items():
                    nursery.start_soon(use_device, device_key, encrypts, batch)
        return [result for result in results if result is not None]

    async def _carry_out(self, uses: Sequence[Use]) -> Sequence[bytes | TokenError]:
        try:
            return await self._token.use(uses) if uses else []
        except TokenError as error:
            return [error] * len(uses)

    async def _prepare(self, request: Encrypt | Decrypt) -> tuple[DeviceKey | None, PlannedUse]:
        """Chooses a request's key material, and returns it with the device key that it needs. Raises `HsmRefusal`."""
        facts = self._sharing.keys.get(request.key)
        if not facts:
            is_deleted = self._sharing.store.get(FactKind.KEY_DELETED, request.key) is not None
            if self._others.lacking and not is_deleted:  # Another member may have it.
                raise HsmRefusal(HsmCode.NOT_READY, f"this member is missing keys: {self._others.lacking}")
            raise HsmRefusal(HsmCode.KEY_NOT_FOUND, f"there is no key {request.key.hex()} here", is_revoked=is_deleted)
        # The material that the token couldn't import may be the one for the current device key. Without it, this
        # member would encrypt without that key, and call its ciphertexts invalid.
        is_uncertain = self._others.lacking and request.key != KMIP_KEY
        if is_uncertain and max(map(device_serial, facts.values())) < self._sharing.device_serial:
            raise HsmRefusal(HsmCode.NOT_READY, f"this member is missing keys: {self._others.lacking}")
        if isinstance(request, Encrypt):
            if request.key == KMIP_KEY or self._sharing.has_replaced_material:
                facts = self._newest_materials(request.key, facts)
            material = await self._material_to_encrypt_with(request.key, facts)
            return device_key_of(facts[material]), PlannedUse(Use(material, True, request.content, request.aad))
        if len(request.content) < SEALED_OVERHEAD_BYTES:
            raise HsmRefusal(HsmCode.CIPHERTEXT_INVALID, "the ciphertext is too short")
        device_key, materials = self._materials_to_decrypt_with(request.content, facts)
        return device_key, PlannedUse(Use(materials[0], False, request.content, request.aad), materials[1:])

    def _materials_to_decrypt_with(
        self, content: bytes, facts: dict[bytes, Fact]
    ) -> tuple[DeviceKey | None, list[bytes]]:
        if not self._sharing.device_serial:
            return None, list(facts)
        needs = {material: device_key_of(fact) for material, fact in facts.items()}
        named = next((key for key in needs.values() if key is not None and is_ciphertext_of(key, content)), None)
        # Rule H6: a material that needs a device key never sees a ciphertext that the device hasn't decrypted.
        if not (materials := [material for material, key in needs.items() if key == named]):
            raise HsmRefusal(HsmCode.CIPHERTEXT_INVALID, "the ciphertext doesn't verify")
        return named, materials

    def _newest_materials(self, key: bytes, facts: dict[bytes, Fact]) -> dict[bytes, Fact]:
        """Returns the versions of a key's material that may be used to encrypt. Raises `HsmRefusal` if there are none.

        Once a key's new material is released (`fresh_material.py`), its older versions only decrypt.
        """
        if key != KMIP_KEY:
            if not (facts := released(facts, self._sharing)):
                raise HsmRefusal(HsmCode.AWAITS_BACKUP, "the key only decrypts until a backup has its new material")
            ranks = {material: precedence(fact) for material, fact in facts.items()}
            highest = max(ranks.values())
            # Sorted, so that all members name the same material if two of them have generated one concurrently.
            return {material: facts[material] for material in sorted(facts) if ranks[material] == highest}
        # The internal key that encrypts KMIP objects protects newly created keys, so it never falls back to material
        # from before the rotation.
        self._sharing.check_may_create_keys()
        generation = self._token.masking_generation
        current = {material: fact for material, fact in facts.items() if masking_generation(fact) >= generation}
        if not current:
            raise HsmRefusal(HsmCode.KEY_EXHAUSTED, "the key needs new material after a rotation")
        return current

    async def _material_to_encrypt_with(self, key: bytes, facts: dict[bytes, Fact]) -> bytes:
        """Chooses a version of the key's material, and counts one encryption against its AES-GCM usage limit.

        Returns the version's name in the token.
        """
        for _ in range(2):
            exhausted: list[HsmRefusal] = []
            for material, fact in list(facts.items()):
                state = self._sharing.store.keys.get(material)
                if state is None or len(state.azs) < AZS_MIN:
                    continue
                try:
                    while not self._encryptions.take_nowait(material):
                        await self._encryptions.set_aside(fact)
                except HsmRefusal as refusal:
                    if refusal.code is not HsmCode.KEY_EXHAUSTED:
                        raise
                    exhausted.append(refusal)
                else:
                    return material
            if len(exhausted) == len(facts):
                raise exhausted[0]
            await self._spread(key)  # Another AZ may have the key without this member knowing.
        raise HsmRefusal(HsmCode.TOO_FEW_COPIES, f"key {key.hex()} isn't in two AZs yet")

    async def _with_alternatives(self, planned: PlannedUse, answer: bytes | TokenError) -> Output | TokenError:
        if isinstance(answer, bytes):
            return Output(answer, planned.use.key)
        if isinstance(answer, CiphertextRefused):
            for material in planned.alternatives:
                [again] = await self._carry_out([Use(material, False, planned.use.content, planned.use.aad)])
                if isinstance(again, bytes):
                    return Output(again, material)
        return answer

    def _result(self, key: bytes, outcome: Output | TokenError) -> Result:
        if isinstance(outcome, TokenError):
            return refusal_of(outcome)
        if not self._sharing.has_replaced_material:
            return Content(outcome.content)
        # Safety rule 2. If the region took all of a key's materials for one:
        #   1. The officer adopts another device key.
        #   2. A re-encryption job sees the same KeyMaterialId as before, and reports that no row is left.
        #   3. The officer destroys the old device key, which every row still needs.
        record = self._sharing.keys.get(key, {}).get(outcome.material)
        return Content(outcome.content, b"" if record is not None and is_original(record) else outcome.material)


def refusal_of(error: TokenError) -> HsmRefusal:
    return HsmRefusal(_CODES.get(type(error), HsmCode.TOKEN_FAILED), str(error))
