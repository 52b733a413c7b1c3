"""Runs in which machines log in with certificates, while their account revokes them (decisions/certificates.md, M4).

The scenario has an account of its own. Its owner sends one revocation at a time, and then lifts it again. Meanwhile
each machine logs in at any node, and uses its session at every node. After a revocation has returned, no node may
accept the sessions or logins that it covers. All others must work.
"""

import json
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, cast

import trio

from keycluster.client.credentials import Credentials
from keycluster.client.key_client import KeyClient
from keycluster.client.login import NO_ACCESS_KEY
from keycluster.cluster.features import CERTIFICATE_LOGINS
from keycluster.cluster.policies.principals import ROLES_ANYWHERE
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.errors import AccessDeniedException, KeyclusterError, UnrecognizedClientException
from keycluster.simulations import moments
from keycluster.simulations.region.certificate_holders import Holder
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.api_client import ApiClient, NativeApiClient
from keycluster.simulations.workload.step_context import Caller

CHECKER: Final = "certificates"
CHANCE: Final = 0.2
MACHINES: Final = ("db1", "db2")
CALL_S: Final = 3.0
COMMAND_S: Final = 15.0
CALL_PAUSE_S: Final = 0.02, 0.2
COMMAND_PAUSE_S: Final = 0.3, 1.5
SESSION_S: Final = 0.5, 4.0
"""The time for which a machine uses one session, whether it is accepted or not."""
LOOK_AGAIN_S: Final = 0.25
SAME_TIME_S: Final = 120
"""A refusal is judged only if the region's time has moved less. A jump of the clocks ends sessions and signatures."""

_Command = Callable[[], Awaitable[object]]


def has_certificates(seed: int) -> bool:
    return random.Random(f"certificates/{seed}").random() < CHANCE


@dataclass(slots=True)
class _Standing:
    """Counts the revocations that cover one machine, and the commands that lift them."""

    revocations_sent: int = 0
    revocations_returned: int = 0
    lifts_sent: int = 0
    lifts_returned: int = 0


@dataclass(slots=True)
class _Fleet:
    """A trust anchor, a profile and a role. They are replaced after a command whose outcome is unknown."""

    anchor: wire.TrustAnchor
    profile: wire.Profile
    role_arn: str
    crl_id: str
    standings: dict[str, _Standing] = field(default_factory=lambda: {name: _Standing() for name in MACHINES})


class _Login(NamedTuple):
    standing: _Standing
    lifted_before: int
    """The lifts that had returned when the login was sent. The session outlives that many revocations."""
    lifted_at_most: int
    """The lifts that had been sent when it returned. Any further revocation ends the session."""
    signed_at: int


class CertificateScenario:
    """The owner, the machines and the checks of one run. Findings go to the region's checks."""

    def __init__(self, region: SimRegion, work: SimWorkload, seed: str) -> None:
        self._region = region
        self._work = work
        self._seed = f"{seed}/certificates"
        self._rng = random.Random(self._seed)
        self._found = partial(region.checks.found, CHECKER)
        self._ca, self._other_ca = (Holder.issue(name, self._rng) for name in ("CA", "Other CA"))
        self._holders = {name: Holder.issue(name, self._rng, issuer=self._ca) for name in MACHINES}
        self._fleet: _Fleet | None = None
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Runs the owner and the machines until `stop`."""
        with self._scope:
            await self._region.until(lambda: self._region.version() >= CERTIFICATE_LOGINS.since)
            raised = self._region.checks.applied  # Until that is settled, a serving node may still refuse the commands.
            await self._region.until(lambda: self._region.checks.settled >= raised)
            owner = await self._new_account()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_running, "fleet-owner", owner, self._administer)
                for name in MACHINES:
                    machine = partial(self._work_as, name, random.Random(f"{self._seed}/{name}"))
                    nursery.start_soon(self._keep_running, name, NO_ACCESS_KEY, machine)

    def stop(self) -> None:
        self._scope.cancel()

    async def _keep_running(
        self, name: str, credentials: Credentials, main: Callable[[Caller], Awaitable[None]]
    ) -> None:
        program = self._work.outsider(name, credentials)
        while True:
            await program.live(main)
            await trio.sleep(LOOK_AGAIN_S)

    # The owner

    async def _new_account(self) -> Credentials:
        while True:
            # An attempt that timed out may have taken its name, and a repetition would return no access key.
            with suppress(*TOO_LATE):
                made = await self._region.operate("CreateAccount", name=f"fleet-{self._rng.getrandbits(32)}")
                return Credentials(made.access_key_id, made.secret_access_key)

    async def _administer(self, caller: Caller) -> None:
        """Ends with the first command that fails. The next process starts with a new fleet."""
        client = _key_client(caller.client)
        self._fleet = fleet = await self._new_fleet(client)
        while True:
            await trio.sleep(self._rng.uniform(*COMMAND_PAUSE_S))
            names, revoke, lift = self._next_revocation(client, fleet)
            covered = [fleet.standings[name] for name in names]
            for standing in covered:
                standing.revocations_sent += 1
            await revoke()
            for standing in covered:
                standing.revocations_returned += 1
            await trio.sleep(self._rng.uniform(*COMMAND_PAUSE_S))
            if lift is None:
                return
            for standing in covered:
                standing.lifts_sent += 1
            await lift()
            for standing in covered:
                standing.lifts_returned += 1

    async def _new_fleet(self, client: KeyClient) -> _Fleet:
        api = client.rolesanywhere
        shared: dict[str, Any] = {"name": "fleet", "enabled": True, "timeout": COMMAND_S}
        anchor = (await api.create_trust_anchor(source=self._ca.source, **shared)).trust_anchor
        trust = _policy(
            Principal={"Service": ROLES_ANYWHERE},
            Action=["sts:AssumeRole", "sts:TagSession", "sts:SetSourceIdentity"],
            Condition={"ArnEquals": {"aws:SourceArn": anchor.trust_anchor_arn}},
        )
        name = anchor.trust_anchor_id
        role = (await client.iam.create_role(role_name=name, assume_role_policy_document=trust, timeout=COMMAND_S)).role
        lists = _policy(Action="kms:ListKeys", Resource="*")
        await client.iam.put_role_policy(role_name=name, policy_name="p", policy_document=lists, timeout=COMMAND_S)
        profile = (await api.create_profile(role_arns=[role.arn], **shared)).profile
        crl = (await api.import_crl(trust_anchor_arn=anchor.trust_anchor_arn, crl_data=self._ca.crl(), **shared)).crl
        return _Fleet(anchor, profile, role.arn, crl.crl_id)

    def _next_revocation(self, client: KeyClient, fleet: _Fleet) -> tuple[tuple[str, ...], _Command, _Command | None]:
        """Returns the machines that it covers, its command, and the command that lifts it, if there is one."""
        api, name = client.rolesanywhere, self._rng.choice(MACHINES)
        anchor: dict[str, Any] = {"trust_anchor_id": fleet.anchor.trust_anchor_id, "timeout": COMMAND_S}
        profile: dict[str, Any] = {"profile_id": fleet.profile.profile_id, "timeout": COMMAND_S}
        set_cas, set_roles = partial(api.update_trust_anchor, **anchor), partial(api.update_profile, **profile)
        set_crl = partial(api.update_crl, crl_id=fleet.crl_id, timeout=COMMAND_S)
        if self._rng.random() < 0.4:
            revoking = self._ca.crl(self._holders[name])
            return (name,), partial(set_crl, crl_data=revoking), partial(set_crl, crl_data=self._ca.crl())
        choices: list[tuple[_Command, _Command | None]] = [
            (partial(api.disable_trust_anchor, **anchor), partial(api.enable_trust_anchor, **anchor)),
            (partial(api.disable_profile, **profile), partial(api.enable_profile, **profile)),
            (partial(set_cas, source=self._other_ca.source), partial(set_cas, source=self._ca.source)),
            (partial(set_roles, role_arns=[]), partial(set_roles, role_arns=[fleet.role_arn])),
            (
                self._rng.choice((partial(api.delete_trust_anchor, **anchor), partial(api.delete_profile, **profile))),
                None,
            ),
        ]
        return MACHINES, *self._rng.choice(choices)

    # The machines

    async def _work_as(self, name: str, rng: random.Random, caller: Caller) -> None:
        while True:
            await trio.sleep(rng.uniform(*CALL_PAUSE_S))
            if self._fleet is None or not (now := self._now()):
                continue
            node = rng.choice(caller.client.nodes)
            if (started := await self._log_in(name, self._fleet, caller.client, node, now)) is None:
                continue
            credentials, login = started
            with suppress(KeyclusterError), trio.move_on_after(rng.uniform(*SESSION_S)):
                async with caller.open_client(credentials) as client, trio.open_nursery() as nursery:
                    while True:
                        nursery.start_soon(self._use, name, login, client, rng.choice(client.nodes))
                        await trio.sleep(rng.uniform(*CALL_PAUSE_S))

    async def _log_in(
        self, name: str, fleet: _Fleet, client: ApiClient, node: str, now: int
    ) -> tuple[Credentials, _Login] | None:
        request = wire.CreateSessionRequest(
            trust_anchor_arn=fleet.anchor.trust_anchor_arn,
            profile_arn=fleet.profile.profile_arn,
            role_arn=fleet.role_arn,
        )
        standing = fleet.standings[name]
        revoked, lifted = standing.revocations_returned, standing.lifts_returned
        try:
            response, _ = await client.ask(self._holders[name].signed(request, now), at=node, seconds=CALL_S)
        except AccessDeniedException as refusal:
            if standing.revocations_sent == lifted and self._is_soon_after(now):
                self._found(f"{node} refused the login of {name}, which isn't revoked: {refusal.message}")
            return None
        except KeyclusterError:
            return None
        if revoked > standing.lifts_sent:
            self._found(f"{node} let {name} log in, after its revocation had returned")
        given = cast(wire.CreateSessionResponse, response).credentials
        return Credentials(given.access_key_id, given.secret_access_key), _Login(
            standing, lifted, standing.lifts_sent, now
        )

    async def _use(self, name: str, login: _Login, client: ApiClient, node: str) -> None:
        has_ended = login.standing.revocations_returned > login.lifted_at_most
        if has_ended:
            moments.REVOKED_SESSION_CALLS.hit()
        try:
            await _key_client(client).at(node).list_keys(timeout=CALL_S)
        except (UnrecognizedClientException, AccessDeniedException) as refusal:
            if login.standing.revocations_sent == login.lifted_before and self._is_soon_after(login.signed_at):
                self._found(f"{node} refused a session of {name}, which isn't revoked: {refusal.message}")
        except KeyclusterError:
            pass
        else:
            if has_ended:
                self._found(f"{node} accepted a session of {name}, after its revocation had returned")

    def _now(self) -> int:
        """Returns the region's time in Unix seconds, or 0 if no node serves. The machines' own clocks are arbitrary."""
        running = (node.running for node in self._region.serving())
        return max(((one.member.consensus.cluster_time() or 0) // SECOND for one in running if one), default=0)

    def _is_soon_after(self, time: int) -> bool:
        return abs(self._now() - time) < SAME_TIME_S


def _key_client(client: ApiClient) -> KeyClient:
    """Several operations share one type of request, so `ApiClient.ask` can't tell them apart."""
    return cast(NativeApiClient, client).key_client


def _policy(**elements: object) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **elements}]})
