"""Runs in which an account rotates its keys, and disables and enables their materials, while it calls every node.

The workload's checkers know no disabled material, so this scenario has an account and a history of its own, which
`checkers/materials.py` judges. After the faults the account disables some materials for good. They must stay disabled
through the loss of the majority and through a restore, and enabling them must bring back every ciphertext.
"""

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.cluster.features import DISABLED_MATERIAL
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KeyclusterError
from keycluster.cluster.wire.key_materials import DisableKeyMaterialRequest, EnableKeyMaterialRequest
from keycluster.simulations import moments
from keycluster.simulations.checkers.history import Call, History, ok, plain
from keycluster.simulations.checkers.materials import (
    CHECKER,
    MATERIAL_DISABLED,
    check_materials,
    material_of,
    outcome_with_material,
)
from keycluster.simulations.region.fast_forward import UNDER_WAY_SECONDS
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.api_client import ApiClient
from keycluster.simulations.workload.step_context import Caller, Record

CHANCE: Final = 0.2
ACCOUNT: Final = "555555555555"
CLIENT: Final = "material-owner"
ROTATIONS_PER_KEY: Final = 4
CALL_S: Final = 3.0
CALM_CALL_S: Final = 30.0
CALL_PAUSE_S: Final = 0.02, 0.3
WRITE_PAUSE_S: Final = 0.1, 1.0
LOOK_AGAIN_S: Final = 0.25
RECENT_CIPHERTEXTS: Final = 4
"""Calls use only the newest materials, so that they collide with the writes."""
PLAINTEXT: Final = b"outlives its material's disabling"


def has_materials(seed: int) -> bool:
    return random.Random(f"materials/{seed}").random() < CHANCE


@dataclass(frozen=True, slots=True)
class _Ciphertext:
    key_id: str
    material_id: str
    blob: bytes


class _CallFailed(Exception):
    """Ends a series of calls. During the faults that is no finding."""


class MaterialScenario:
    """The client and the checks of one run. Findings go to the region's checks."""

    def __init__(self, region: SimRegion, work: SimWorkload, seed: str) -> None:
        self._region = region
        self._work = work
        self._rng = random.Random(f"{seed}/materials")
        self._found = partial(region.checks.found, CHECKER)
        self._record = Record(History(), lambda: region.wire.now_ns)
        self._credentials: Credentials | None = None
        self._ciphertexts: list[_Ciphertext] = []
        """One for each material that has encrypted."""
        self._disabled: set[_Ciphertext] = set()
        """Exact only from `settle` on."""
        self._at_point: tuple[list[_Ciphertext], set[_Ciphertext]] = [], set()
        self._programs = 0
        self._seconds = CALL_S
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Runs the client until `stop`."""
        region = self._region
        with self._scope:
            await region.until(lambda: region.version() >= DISABLED_MATERIAL.since)
            raised = region.checks.applied  # Until that is settled, a serving node may still refuse the commands.
            await region.until(lambda: region.checks.settled >= raised)
            while self._credentials is None:
                with suppress(*TOO_LATE):
                    created = await region.operate("CreateAccessKey", account=ACCOUNT)
                    self._credentials = Credentials(created.access_key_id, created.secret_access_key)
            while True:
                await self._as_owner(self._keep_calling)
                await trio.sleep(LOOK_AGAIN_S)

    def stop(self) -> None:
        self._scope.cancel()
        self._seconds = CALM_CALL_S

    async def settle(self) -> None:
        """Judges the calls during the faults. Then disables about half of the materials, and enables the others."""
        for failure in check_materials(self._record.history.calls):
            self._found(failure.message)
        await trio.sleep(UNDER_WAY_SECONDS)  # A write with an unknown outcome could otherwise overtake these.

        async def switch_all(client: ApiClient) -> None:
            for one in self._ciphertexts:
                await self._switch(client, one, disable=self._rng.random() < 0.5 and not self._is_newest(one))

        await self._demand(switch_all)

    async def demand_access(self) -> None:
        """Checks that exactly the disabled materials are refused, and that enabling them brings everything back."""

        async def check(client: ApiClient) -> None:
            await self._check_all(client)
            for one in self._ciphertexts:
                if one in self._disabled:
                    await self._switch(client, one, disable=False)
            await self._check_all(client)

        await self._demand(check)

    async def before_point(self) -> None:
        """Creates the key for a restore: three materials, of which the first is disabled."""

        async def prepare(client: ApiClient) -> None:
            first = await self._create_key(client)
            for _ in range(2):
                await self._rotate(client)
            await self._switch(client, first, disable=True)

        await self._demand(prepare)
        self._at_point = list(self._ciphertexts), set(self._disabled)

    async def after_point(self) -> None:
        """Makes the writes that the restore will lose. Some disable material that it will make current, or lack."""

        async def change(client: ApiClient) -> None:
            for _ in range(2):
                await self._rotate(client)
            for one in self._ciphertexts[-5:-1] * 2:
                await trio.sleep(self._rng.uniform(*WRITE_PAUSE_S))
                await self._switch(client, one, disable=self._rng.random() < 0.7)

        await self._demand(change)

    async def demand_replay(self, work: SimWorkload) -> None:
        """Checks the restored region. The replay repeats a DisableKeyMaterial, but no EnableKeyMaterial."""
        self._work, self._ciphertexts = work, self._at_point[0]
        self._disabled |= self._at_point[1]

        async def check_current(client: ApiClient) -> None:
            current = self._ciphertexts[-1]
            call, _ = await self._ask(client, wire.EncryptRequest(key_id=current.key_id, plaintext=PLAINTEXT))
            self._expect(call, is_disabled=current in self._disabled)
            await self._rotate(client)

        await self._demand(check_current)
        await self.demand_access()

    # Series of calls

    async def _keep_calling(self, client: ApiClient) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_writing, client)
            while True:
                await trio.sleep(self._rng.uniform(*CALL_PAUSE_S))
                if self._ciphertexts:
                    one = self._rng.choice(self._ciphertexts[-RECENT_CIPHERTEXTS:])
                    moving = wire.ReEncryptRequest(ciphertext_blob=one.blob, destination_key_id=one.key_id)
                    request = self._rng.choice((_decryption(one), _decryption(one), moving))
                    nursery.start_soon(self._ask, client, request, self._rng.choice(client.nodes))

    async def _keep_writing(self, client: ApiClient) -> None:
        while True:
            await trio.sleep(self._rng.uniform(*WRITE_PAUSE_S))
            old = [one for one in self._ciphertexts[-RECENT_CIPHERTEXTS:] if not self._is_newest(one)]
            with suppress(_CallFailed):
                if old and self._rng.random() < 0.8:
                    one = self._rng.choice(old)
                    await self._switch(client, one, disable=one not in self._disabled)
                    await self._decrypt_everywhere(client, one)
                elif 0 < len(self._of_newest_key()) <= ROTATIONS_PER_KEY:
                    with trio.move_on_after(CALL_S):  # The archive may have an outage.
                        await self._rotate(client)
                else:
                    await self._create_key(client)

    async def _create_key(self, client: ApiClient) -> _Ciphertext:
        return await self._encrypt(client, (await self._must(client, wire.CreateKeyRequest())).key_metadata.key_id)

    async def _rotate(self, client: ApiClient) -> None:
        """Rotates the newest key, and waits until it encrypts with new material, which an archive delays."""
        old = self._ciphertexts[-1]
        await self._must(client, wire.RotateKeyOnDemandRequest(key_id=old.key_id))
        describing = wire.DescribeKeyRequest(key_id=old.key_id)
        while (await self._must(client, describing)).key_metadata.current_key_material_id == old.material_id:  # noqa: ASYNC110
            await trio.sleep(LOOK_AGAIN_S)
        await self._encrypt(client, old.key_id)

    async def _encrypt(self, client: ApiClient, key_id: str) -> _Ciphertext:
        blob = (await self._must(client, wire.EncryptRequest(key_id=key_id, plaintext=PLAINTEXT))).ciphertext_blob
        self._ciphertexts.append(_Ciphertext(key_id, material_of(blob), blob))
        return self._ciphertexts[-1]

    async def _switch(self, client: ApiClient, one: _Ciphertext, *, disable: bool) -> None:
        key_id, material_id = one.key_id, one.material_id
        if disable:
            await self._must(
                client, DisableKeyMaterialRequest(key_id=key_id, key_material_id=material_id, accept_recent_use=True)
            )
            self._disabled.add(one)
        else:
            await self._must(client, EnableKeyMaterialRequest(key_id=key_id, key_material_id=material_id))
            self._disabled.discard(one)

    async def _decrypt_everywhere(self, client: ApiClient, one: _Ciphertext) -> None:
        async with trio.open_nursery() as nursery:
            for node in client.nodes:
                nursery.start_soon(self._ask, client, _decryption(one), node)

    async def _check_all(self, client: ApiClient) -> None:
        for one in self._ciphertexts:
            call, decrypted = await self._ask(client, _decryption(one))
            self._expect(call, is_disabled=one in self._disabled)
            if decrypted is not None and decrypted.plaintext != PLAINTEXT:
                self._found(f"{call.describe()}: another plaintext")

    def _expect(self, call: Call, *, is_disabled: bool) -> None:
        if not (call.code == MATERIAL_DISABLED if is_disabled else call.is_ok):
            self._found(f"all is well, and the material is {'dis' if is_disabled else 'en'}abled: {call.describe()}")

    def _of_newest_key(self) -> list[_Ciphertext]:
        return [one for one in self._ciphertexts if one.key_id == self._ciphertexts[-1].key_id]

    def _is_newest(self, one: _Ciphertext) -> bool:
        """Whether its material may be current."""
        return one is next(other for other in reversed(self._ciphertexts) if other.key_id == one.key_id)

    # Calls

    async def _as_owner(self, use: Callable[[ApiClient], Awaitable[None]]) -> None:
        """Runs a client program. It ends early if it can't connect."""

        async def main(caller: Caller) -> None:
            await use(caller.client)

        if self._credentials is not None:
            self._programs += 1  # A client's name determines its request ids.
            await self._work.outsider(f"{CLIENT}-{self._programs}", self._credentials).live(main)

    async def _demand(self, use: Callable[[ApiClient], Awaitable[None]]) -> None:
        """Runs calls that must all be answered, because the faults are over."""
        problem = "the client can't finish its calls" if self._credentials is not None else ""

        async def main(client: ApiClient) -> None:
            nonlocal problem
            try:
                with trio.move_on_after(4 * CALM_CALL_S):
                    await use(client)
                    problem = ""
            except _CallFailed as failed:
                problem = str(failed)

        await self._as_owner(main)
        if problem:
            self._found(f"all is well, and {problem}")

    async def _must(self, client: ApiClient, request: wire.Shape) -> Any:
        call, response = await self._ask(client, request)
        if response is None:
            raise _CallFailed(call.describe())
        return response

    async def _ask(self, client: ApiClient, request: wire.Shape, node: str | None = None) -> tuple[Call, Any]:
        call = self._record.begin(CLIENT, request, key=getattr(request, "key_id", None))
        try:
            response, _ = await client.ask(request, at=node, seconds=self._seconds)
        except KeyclusterError as error:
            self._record.end(call, outcome_with_material(error), node)
            if call.code == MATERIAL_DISABLED:
                moments.DISABLED_MATERIAL_REFUSED.hit()
            return call, None
        self._record.end(call, ok(plain(response)), node)
        return call, response


def _decryption(one: _Ciphertext) -> wire.Shape:
    return wire.DecryptRequest(key_id=one.key_id, ciphertext_blob=one.blob)
