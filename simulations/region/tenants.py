"""Runs in which an operator opens, suspends, resumes and closes accounts, and sets a guardrail (decisions/accounts.md).

The workload's checkers know neither suspensions nor guardrails, so this scenario has accounts of its own. The *owner*
has a key, which its policy shares with the *guest*. Both call every node during the faults, while one operator
restricts them and lifts that again, one command at a time. So a call that overlaps no command has one right outcome.

Before time passes, the owner's closure is cancelled, and that of the *leaver* isn't. Afterwards the owner's ciphertext
must still decrypt, and the leaver must be erased.

In runs with an archive, the operator goes on until all machines are lost. The region is restored to a point amid those
commands, and must then have exactly the restrictions that account rule A10 gives.
"""

import json
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, override

import trio

from keycluster.client.credentials import Credentials
from keycluster.cluster.features import ACCOUNTS
from keycluster.cluster.schema.accounts.guardrail import load_guardrail
from keycluster.cluster.schema.accounts.records import is_erased, load_suspension
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import AccountId, KeyId, LogIndex
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException, KeyclusterError, KmsError
from keycluster.node.kms.upkeep.maintenance import LOOK_EVERY_S
from keycluster.simulations.region.fast_forward import UNDER_WAY_SECONDS
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.restored import replay_revocations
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
LONGEST_CLOSURE_DAYS: Final = 30
"""No jump of the clocks during the faults reaches this."""
CHANGES_BEFORE_POINT: Final = (0, 1, 1, 2)
CHANGES_AFTER_POINT: Final = (1, 1, 2, 3)
PLAINTEXT: Final = b"outlives a closure"


def has_tenants(seed: int) -> bool:
    return random.Random(f"tenants/{seed}").random() < CHANCE


@dataclass(frozen=True, slots=True)
class _Restrictions:
    """The effect of the operator's commands that have returned."""

    suspended: frozenset[str] = frozenset()
    guarded: frozenset[str] = frozenset()
    """The tenants whose calls the guardrail denies."""
    closing: frozenset[str] = frozenset()

    @override
    def __str__(self) -> str:
        kinds = {"suspended": self.suspended, "closing": self.closing, "denied by the guardrail": self.guarded}
        return ", ".join(f"{' and '.join(sorted(names)) or 'nobody'} {kind}" for kind, names in kinds.items())

    def denies(self, tenant: str, *, uses_key: bool) -> bool:
        return tenant in self.suspended or tenant in self.guarded or (uses_key and OWNER in self.suspended)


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
        self._in_force: _Restrictions | None = _Restrictions()
        """None while a command is in flight, or may still take effect. Each command leaves a new object."""
        self._after_replay = _Restrictions()
        self._scope = trio.CancelScope()
        self.is_ready = False
        """Whether the accounts and their keys were created. If not, the scenario ends with the faults."""

    async def run(self) -> None:
        """Runs the operator and the clients until `stop`."""
        with self._scope:
            await self._region.until(lambda: self._region.version() >= ACCOUNTS.since)
            raised = self._region.checks.applied  # Until that is settled, a serving node may still refuse accounts.
            await self._region.until(lambda: self._region.checks.settled >= raised)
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
        if self._in_force is None:
            await trio.sleep(UNDER_WAY_SECONDS)
        await self._lift_all()
        await self._close(OWNER, days=CLOSURE_DAYS)
        await trio.sleep(2 * LOOK_EVERY_S)  # The leader must have had the chance to act on the closure.
        await self._resume(OWNER)
        leaver = self._tenants[LEAVER].account
        await self._command("CloseAccount", lambda old: old, account=leaver, pending_window_in_days=CLOSURE_DAYS)
        if self._rng.random() < 0.5:
            await self._suspend(OWNER)
        if self._rng.random() < 0.5:
            await self._guard(self._rng.choice((OWNER, GUEST)))

    async def demand_closure(self, *, days: int) -> None:
        """Checks that the leaver is erased if, and only if, its waiting period is over after `days` days."""
        await self._demand_erased(LEAVER, is_due=days > CLOSURE_DAYS)

    async def demand_access(self) -> None:
        """Checks that the restrictions are still in force, and that lifting them gives back all access.

        It follows the loss of the majority, in runs that have one.
        """
        await self._demand_in_force()
        await self._lift_all()
        plaintexts = []

        async def decrypt(client: ApiClient) -> None:
            plaintexts.append((await _ask(client, self._decryption())).plaintext)

        for name in (OWNER, GUEST):
            await self._as_tenant(name, decrypt)
        if plaintexts != [PLAINTEXT, PLAINTEXT]:
            self._found("the owner's closure was cancelled, and its ciphertext doesn't decrypt any more")

    async def before_loss(self) -> LogIndex:
        """Sends further commands, and returns an index among them, to which the region will be restored."""
        for _ in range(self._rng.choice(CHANGES_BEFORE_POINT)):
            await self._change_all()
        point, restored = self._region.checks.settled, self._known()
        closed: set[str] = set()
        for _ in range(self._rng.choice(CHANGES_AFTER_POINT)):
            await self._change_all()
            closed |= self._known().closing
        lost = self._known()
        suspended = restored.suspended | lost.suspended | closed
        self._after_replay = _Restrictions(suspended, restored.guarded | lost.guarded, lost.closing)
        return point

    async def demand_replay(self, restored: SimRegion, work: SimWorkload) -> None:
        """Replays and confirms a restore while the tenants call. Then every waiting period passes."""
        self._region, self._work, self._in_force = restored, work, _Restrictions(frozenset({OWNER, GUEST}))
        async with trio.open_nursery() as nursery:
            for name in (OWNER, GUEST):
                nursery.start_soon(self._keep_calling, name)
            await replay_revocations(restored, self._rng)
            await self._command("ConfirmRestore", lambda _: self._after_replay, revocations_repeated=True)
            await trio.sleep(COMMAND_PAUSE_S[1])
            nursery.cancel_scope.cancel()
        await self._demand_in_force()
        if (stored := self._stored()) != self._after_replay:  # Calls can't show a restriction that another one masks.
            self._found(f"the replay has left {stored}, instead of {self._after_replay}")
        await work.let_time_pass(days=LONGEST_CLOSURE_DAYS + 2)
        await self._demand_erased(LEAVER, is_due=True)
        await self._demand_erased(OWNER, is_due=OWNER in self._known().closing)
        if OWNER not in self._known().closing:
            await self.demand_access()

    def _stored(self) -> _Restrictions | None:
        view = self._region.view()
        if view is None or (region := load_region(view)) is None:
            return None
        accounts, guardrail = (
            {name: self._tenants[name].account for name in (OWNER, GUEST)},
            load_guardrail(view, region),
        )
        suspensions = {name: row for name, account in accounts.items() if (row := load_suspension(view, account))}
        return _Restrictions(
            suspended=frozenset(suspensions),
            guarded=frozenset(name for name, account in accounts.items() if guardrail and account in guardrail.policy),
            closing=frozenset(name for name, row in suspensions.items() if row.closes_at is not None),
        )

    async def _demand_in_force(self) -> None:
        for name in (OWNER, GUEST):
            await self._as_tenant(name, partial(self._call_everywhere, name))

    async def _demand_erased(self, name: str, *, is_due: bool) -> None:
        tenant = self._tenants[name]

        def is_gone() -> bool:
            view = self._region.view()
            key_id = KeyId(tenant.key_arn.rpartition("/")[2])
            return view is not None and is_erased(view, tenant.account) and load_key(view, key_id) is None

        with trio.move_on_after(CALM_S_MAX):
            while is_due and not is_gone():  # noqa: ASYNC110  # No event signals this, so poll.
                await trio.sleep(LOOK_AGAIN_S)
        if is_gone() != is_due:
            self._found(f"the {name}'s closure is {'over, and it is not' if is_due else 'not over, and it is'} erased")

    # The operator

    def _known(self) -> _Restrictions:
        """After a command with an unknown outcome, `_lift_all` makes the empty restrictions true."""
        return self._in_force or _Restrictions()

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
        self.is_ready = True

    async def _change_all(self) -> None:
        """Changes each tenant's state and the guardrail once, so that few runs reach every case of the replay."""
        now = self._known()
        commands = [partial(self._guard, self._rng.choice([n for n in (OWNER, GUEST, None) if n not in now.guarded]))]
        for name in (OWNER, GUEST):
            choices = [partial(self._resume if name in now.suspended else self._suspend, name)]
            if name == OWNER and not now.closing:
                choices.append(partial(self._close, name, days=LONGEST_CLOSURE_DAYS))
            commands.append(self._rng.choice(choices))
        for command in self._rng.sample(commands, len(commands)):
            # Without a pause, the replay would rightly repeat a write from the millisecond before the restored point.
            await trio.sleep(self._rng.uniform(*COMMAND_PAUSE_S))
            await command()

    async def _next_command(self) -> None:
        now, name = self._known(), self._rng.choice((OWNER, GUEST))
        choices: list[Callable[[], Awaitable[None]]] = [partial(self._suspend, name), partial(self._guard, name)]
        if not now.closing:
            choices.append(partial(self._close, OWNER, days=LONGEST_CLOSURE_DAYS))
        if now.suspended:
            choices += [partial(self._resume, *sorted(now.suspended))] * 6
        if now.guarded:
            choices += [partial(self._guard, None)] * 6
        await self._rng.choice(choices)()

    async def _suspend(self, name: str) -> None:
        await self._command("SuspendAccount", partial(_with_suspended, name), account=self._tenants[name].account)

    async def _close(self, name: str, *, days: int) -> None:
        account = self._tenants[name].account
        await self._command("CloseAccount", partial(_with_closing, name), account=account, pending_window_in_days=days)

    async def _resume(self, *names: str) -> None:
        accounts = tuple(self._tenants[name].account for name in names)
        await self._command("ResumeAccounts", partial(_with_resumed, names), accounts=accounts)

    async def _guard(self, name: str | None) -> None:
        policy = ""
        if name is not None:
            condition = {"StringEquals": {"aws:PrincipalAccount": self._tenants[name].account}}
            policy = _policy({"Effect": "Deny", "Action": "kms:*", "Resource": "*", "Condition": condition})
        guarded = frozenset(() if name is None else (name,))
        await self._command("SetGuardrail", lambda old: replace(old, guarded=guarded), policy=policy)

    async def _lift_all(self) -> None:
        """Afterwards the restrictions are known again, even if a command's outcome wasn't."""
        await self._guard(None)
        await self._resume(OWNER, GUEST)

    async def _command(self, operation: str, effect: Callable[[_Restrictions], _Restrictions], **members: Any) -> None:
        before, self._in_force = self._known(), None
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
            verb = "denied" if was_denied else "allowed"
            self._found(f"{node} {verb} the {name}'s {operation_of(request)}, with {in_force}")


async def _ask(client: ApiClient, request: wire.Shape) -> Any:
    return (await client.ask(request, at=None, seconds=5 * CALL_S))[0]


def _with_suspended(name: str, old: _Restrictions) -> _Restrictions:
    return replace(old, suspended=old.suspended | {name})


def _with_closing(name: str, old: _Restrictions) -> _Restrictions:
    return replace(old, suspended=old.suspended | {name}, closing=old.closing | {name})


def _with_resumed(names: Iterable[str], old: _Restrictions) -> _Restrictions:
    return replace(old, suspended=old.suspended - {*names}, closing=old.closing - {*names})


def _policy(statement: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})
