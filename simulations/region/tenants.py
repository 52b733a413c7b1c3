"""Runs in which an operator opens, suspends, resumes and closes accounts, and sets a guardrail (decisions/accounts.md).

The workload's checkers know neither suspensions nor guardrails, so this scenario has accounts of its own. The *owner*
has a key, which its policy shares with the *guest*. Both call every node during the faults, while one operator
restricts them and lifts that again, one command at a time. So a call that overlaps no command has one right outcome.

Before time passes, the owner's closure is cancelled, and that of the *leaver* isn't. Afterwards the owner's ciphertext
must still decrypt, and the leaver must be erased.
"""

import json
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.cluster.features import ACCOUNTS
from keycluster.cluster.schema.accounts.records import is_erased
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException, KeyclusterError, KmsError
from keycluster.node.operations.maintenance import LOOK_EVERY_S
from keycluster.simulations.region.fast_forward import UNDER_WAY_SECONDS
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.api_client import ApiClient, operation_of
from keycluster.simulations.workload.step_context import StepContext

CHECKER: Final = "tenants"
CHANCE: Final = 0.25
OWNER, GUEST, LEAVER = "owner", "guest", "leaver"
CALL_S: Final = 3.0
CALL_PAUSE_S: Final = 0.02, 0.3
COMMAND_PAUSE_S: Final = 0.1, 1.5
CONNECTED_S: Final = 5.0, 30.0
LOOK_AGAIN_S: Final = 0.25
CALM_S_MAX: Final = 60.0
CLOSURE_DAYS: Final = 7
PLAINTEXT: Final = b"outlives a closure"


def has_tenants(seed: int) -> bool:
    return random.Random(f"tenants/{seed}").random() < CHANCE


@dataclass(frozen=True, slots=True)
class _Restrictions:
    """The effect of the operator's commands that have returned."""

    suspended: frozenset[str] = frozenset()
    guarded: str | None = None
    """The tenant whose calls the guardrail denies."""

    def denies(self, tenant: str, *, uses_key: bool) -> bool:
        return tenant in self.suspended or tenant == self.guarded or (uses_key and OWNER in self.suspended)


@dataclass(slots=True)
class _Tenant:
    account: AccountId
    credentials: Credentials
    key_arn: str = ""
    unshared_arn: str = ""
    """A key with the default policy, for which a root takes the fast path."""
    blob: bytes = b""


class TenantScenario:
    """The operator, the tenants' clients and the checks of one run. Findings go to the region's checks."""

    def __init__(self, region: SimRegion, work: SimWorkload, seed: str) -> None:
        self._region = region
        self._work = work
        self._seed = f"{seed}/tenants"
        self._rng = random.Random(self._seed)
        self._found = partial(region.checks.found, CHECKER)
        self._tenants: dict[str, _Tenant] = {}
        self._is_closing = False
        self._in_force: _Restrictions | None = _Restrictions()
        """None while a command is in flight, or may still take effect. Each command leaves a new object."""
        self._scope = trio.CancelScope()
        self._is_ready = False

    async def run(self) -> None:
        """Runs the operator and the clients until `stop`."""
        with self._scope:
            await self._region.until(lambda: self._region.version() >= ACCOUNTS.since)
            await self._set_up()
            async with trio.open_nursery() as nursery:
                for name in (OWNER, GUEST):
                    nursery.start_soon(self._keep_calling, name)
                with suppress(*TOO_LATE):  # That command could overtake a later one, so the operator sends no more.
                    while True:
                        await trio.sleep(self._rng.uniform(*COMMAND_PAUSE_S))
                        await self._next_command()

    def stop(self) -> None:
        self._scope.cancel()

    async def before_time_passes(self) -> None:
        """Cancels a closure of the owner, and closes the leaver. The owner may stay suspended while time passes."""
        if not self._is_ready:
            return
        if self._in_force is None:
            await trio.sleep(UNDER_WAY_SECONDS)
        await self._lift_all()
        await self._close(OWNER, days=CLOSURE_DAYS)
        await trio.sleep(2 * LOOK_EVERY_S)  # The leader must have had the chance to act on the closure.
        await self._resume(OWNER)
        await self._close(LEAVER, days=CLOSURE_DAYS)
        if self._rng.random() < 0.5:
            await self._suspend(OWNER)
        if self._rng.random() < 0.5:
            await self._guard(self._rng.choice((OWNER, GUEST)))

    async def demand_closure(self, *, days: int) -> None:
        """Checks that the leaver is erased if, and only if, its waiting period is over after `days` days."""
        if not self._is_ready:
            return
        leaver = self._tenants[LEAVER]

        def is_gone() -> bool:
            view = self._region.view()
            key_id = KeyId(leaver.key_arn.rpartition("/")[2])
            return view is not None and is_erased(view, leaver.account) and load_key(view, key_id) is None

        with trio.move_on_after(CALM_S_MAX):
            while days > CLOSURE_DAYS and not is_gone():  # noqa: ASYNC110  # No event signals this, so poll.
                await trio.sleep(LOOK_AGAIN_S)
        if is_gone() != (days > CLOSURE_DAYS):
            self._found(f"a closure of {CLOSURE_DAYS} days is {'' if is_gone() else 'not '}complete after {days} days")

    async def demand_access(self) -> None:
        """Checks that the restrictions are still in force, and that lifting them gives back all access.

        It follows the loss of the majority, in runs that have one.
        """
        if not self._is_ready:
            return
        for name in (OWNER, GUEST):
            await self._as_tenant(name, partial(self._call_everywhere, name))
        await self._lift_all()
        plaintexts = []

        async def decrypt(client: ApiClient) -> None:
            plaintexts.append((await _ask(client, self._decryption())).plaintext)

        for name in (OWNER, GUEST):
            await self._as_tenant(name, decrypt)
        if plaintexts != [PLAINTEXT, PLAINTEXT]:
            self._found("the owner's closure was cancelled, and its ciphertext doesn't decrypt any more")

    # The operator

    async def _set_up(self) -> None:
        for name in (OWNER, GUEST, LEAVER):
            while name not in self._tenants:
                # An attempt that timed out may have taken its name, and a repetition would return no access key.
                with suppress(*TOO_LATE):
                    made = await self._region.operate("CreateAccount", name=f"{name}-{self._rng.getrandbits(32)}")
                    credentials = Credentials(made.access_key_id, made.secret_access_key)
                    self._tenants[name] = _Tenant(made.account, credentials)
        for name in (OWNER, LEAVER):
            while not self._tenants[name].blob:
                await self._as_tenant(name, partial(self._make_key, self._tenants[name]))
                await trio.sleep(LOOK_AGAIN_S)
        self._is_ready = True

    async def _next_command(self) -> None:
        now, name = self._in_force or _Restrictions(), self._rng.choice((OWNER, GUEST))
        choices: list[Callable[[], Awaitable[None]]] = [partial(self._suspend, name), partial(self._guard, name)]
        if not self._is_closing:  # The longest period, which no jump of the clocks during the faults reaches.
            choices.append(partial(self._close, OWNER, days=30))
        if now.suspended:
            choices += [partial(self._resume, *sorted(now.suspended))] * 6
        if now.guarded:
            choices += [partial(self._guard, None)] * 6
        await self._rng.choice(choices)()

    async def _suspend(self, name: str) -> None:
        await self._command("SuspendAccount", partial(_with_suspended, name), account=self._tenants[name].account)

    async def _close(self, name: str, *, days: int) -> None:
        self._is_closing |= name == OWNER
        account = self._tenants[name].account
        await self._command(
            "CloseAccount", partial(_with_suspended, name), account=account, pending_window_in_days=days
        )

    async def _resume(self, *names: str) -> None:
        self._is_closing &= OWNER not in names
        accounts = tuple(self._tenants[name].account for name in names)
        await self._command(
            "ResumeAccounts", lambda old: replace(old, suspended=old.suspended - {*names}), accounts=accounts
        )

    async def _guard(self, name: str | None) -> None:
        policy = ""
        if name is not None:
            condition = {"StringEquals": {"aws:PrincipalAccount": self._tenants[name].account}}
            policy = _policy({"Effect": "Deny", "Action": "kms:*", "Resource": "*", "Condition": condition})
        await self._command("SetGuardrail", lambda old: replace(old, guarded=name), policy=policy)

    async def _lift_all(self) -> None:
        """Afterwards the restrictions are known again, even if a command's outcome wasn't."""
        await self._guard(None)
        await self._resume(OWNER, GUEST)

    async def _command(self, operation: str, effect: Callable[[_Restrictions], _Restrictions], **members: Any) -> None:
        before, self._in_force = self._in_force or _Restrictions(), None
        try:
            await self._region.operate(operation, **members)
        except KmsError as refusal:
            self._found(f"{operation} was rejected with {refusal.code}: {refusal.message}")
        self._in_force = effect(before)

    # The tenants

    async def _as_tenant(self, name: str, use: Callable[[ApiClient], Awaitable[None]]) -> None:
        """Runs a client program. It ends early if it can't connect, which a suspended account's can't."""

        async def main(step: StepContext) -> None:
            with suppress(KeyclusterError):
                async with step.caller.open_client(self._tenants[name].credentials) as client:
                    await use(client)

        await self._work.one_off(name, main)

    async def _make_key(self, tenant: _Tenant, client: ApiClient) -> None:
        principals = {"AWS": [tenant.account, self._tenants[GUEST].account]}
        policy = _policy({"Effect": "Allow", "Principal": principals, "Action": "kms:*", "Resource": "*"})
        tenant.unshared_arn = (await _ask(client, wire.CreateKeyRequest())).key_metadata.arn
        tenant.key_arn = (await _ask(client, wire.CreateKeyRequest(policy=policy))).key_metadata.arn
        encryption = wire.EncryptRequest(key_id=tenant.key_arn, plaintext=PLAINTEXT)
        tenant.blob = (await _ask(client, encryption)).ciphertext_blob

    async def _keep_calling(self, name: str) -> None:
        rng = random.Random(f"{self._seed}/{name}")

        async def call(client: ApiClient) -> None:
            with trio.move_on_after(rng.uniform(*CONNECTED_S)):
                async with trio.open_nursery() as nursery:
                    while True:
                        await trio.sleep(rng.uniform(*CALL_PAUSE_S))
                        request, node = rng.choice(self._requests(name)), rng.choice(client.nodes)
                        nursery.start_soon(self._call, name, client, request, node)

        while True:
            await self._as_tenant(name, call)
            await trio.sleep(LOOK_AGAIN_S)

    def _decryption(self) -> wire.Shape:
        return wire.DecryptRequest(ciphertext_blob=self._tenants[OWNER].blob)

    def _requests(self, name: str) -> list[wire.Shape]:
        owner = self._tenants[OWNER]
        arns = (owner.key_arn, owner.unshared_arn) if name == OWNER else (owner.key_arn,)
        encryptions = (wire.EncryptRequest(key_id=arn, plaintext=PLAINTEXT) for arn in arns)
        return [*encryptions, self._decryption(), wire.ListKeysRequest()]

    async def _call_everywhere(self, name: str, client: ApiClient) -> None:
        async with trio.open_nursery() as nursery:
            for node in client.nodes:
                for request in self._requests(name):
                    nursery.start_soon(self._call, name, client, request, node)

    async def _call(self, name: str, client: ApiClient, request: wire.Shape, node: str) -> None:
        in_force, was_denied = self._in_force, False
        try:
            await client.ask(request, at=node, seconds=CALL_S)
        except AccessDeniedException:
            was_denied = True
        except KeyclusterError:
            return
        if in_force is None or in_force is not self._in_force:
            return
        if was_denied != in_force.denies(name, uses_key=not isinstance(request, wire.ListKeysRequest)):
            verb, suspended = "denied" if was_denied else "allowed", ", ".join(sorted(in_force.suspended))
            self._found(
                f"{node} {verb} the {name}'s {operation_of(request)}. Suspended: {suspended or 'nobody'}. "
                f"The guardrail denies: {in_force.guarded or 'nobody'}"
            )


async def _ask(client: ApiClient, request: wire.Shape) -> Any:
    return (await client.ask(request, at=None, seconds=5 * CALL_S))[0]


def _with_suspended(name: str, old: _Restrictions) -> _Restrictions:
    return replace(old, suspended=old.suspended | {name})


def _policy(statement: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})
