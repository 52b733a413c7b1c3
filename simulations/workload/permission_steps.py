"""The lifecycle of a permission: it is granted, used at every node, revoked, and then denied by every node. A service's
access to an account is exercised in the same way.

Each step creates the user, role or account that gets the permission, and stops at the first write that doesn't
definitely succeed. The keys are shared, so other steps may replace a policy or disable a key in the meantime.
`checkers/permissions.py` and `checkers/services.py` take all writes into account when they check the responses.
"""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.client.errors import KeyclusterError, KmsError
from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.schema.iam.identities import HOUR_S
from keycluster.cluster.schema.iam.services import managed_alias
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin, iam, sts
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.checkers.permissions import date_text
from keycluster.simulations.runs import Failure
from keycluster.simulations.workload.access_steps import holder_of
from keycluster.simulations.workload.bursts import look_everywhere
from keycluster.simulations.workload.pool import KnownKey, LastKnownState
from keycluster.simulations.workload.step_context import StepAborted, StepContext, StepFunction

OPERATIONS: Final = ("Encrypt", "DescribeKey")
"""The operations that a permission covers. It allows all of them or none."""
POLICY: Final = "uses-keys"
BORROWER: Final = "444455556666"
"""An account with no resources of its own."""
SESSION_SECONDS: Final = 12 * 3600  # Clocks may jump by an hour.
NEXT_SECOND: Final = 1.01
TURNS: Final = 2


class _Life:
    """The state of one scenario that grants and revokes a permission. `root` performs the writes, and other principals
    use `key`."""

    def __init__(self, step: StepContext, key: KnownKey) -> None:
        self.step = step
        self.root = step.by(step.caller.operator or step.caller)
        self.key = key
        self.account = key.arn.split(":")[4]
        self.name = f"{step.caller.name}-{step.rng.randrange(10**9)}"

    async def change(self, request: Shape, *, by: StepContext | None = None) -> Any:
        return await (by or self.root).change(request)

    @asynccontextmanager
    async def holding(self, made: Any, *, is_native: bool = False) -> AsyncIterator[StepContext]:
        """Opens a client with this access key. It uses the step's API, or the native API if `is_native` is set."""
        credentials = Credentials(made.access_key_id, made.secret_access_key)
        caller = self.root.caller if is_native else self.step.caller
        async with caller.open_client(credentials) as client:
            yield self.step.by(holder_of(self.step, credentials, client))

    async def look(self, holder: StepContext, *, key_id: str = "") -> None:
        """Probes the holder's access to a key at every node."""
        key_id = key_id or self.key.arn
        looks = wire.EncryptRequest(key_id=key_id, plaintext=b"by right"), wire.DescribeKeyRequest(key_id=key_id)
        await look_everywhere(holder, looks)

    async def new_user(self) -> iam.User:
        made: iam.CreateUserResponse = await self.change(iam.CreateUserRequest(user_name=self.name))
        return made.user

    async def new_access_key(self) -> iam.AccessKey:
        made: iam.CreateAccessKeyResponse = await self.change(iam.CreateAccessKeyRequest(user_name=self.name))
        return made.access_key

    def key_policy(self, *principals: str) -> Shape:
        """Returns a PutKeyPolicy request for the default policy plus permission for these principals to use the key."""
        document = json.loads(default_policy(AccountId(self.account), "aws"))
        document["Id"] = self.name  # Tells policies apart for the checkers, which ignore their users and roles.
        document["Statement"] += [_allowing(Principal={"AWS": principal}) for principal in principals]
        return wire.PutKeyPolicyRequest(key_id=self.key.key_id, policy=json.dumps(document))


def _allowing(*actions: str, **others: Any) -> dict[str, Any]:
    actions = actions or tuple(f"kms:{operation}" for operation in OPERATIONS)
    return {"Effect": "Allow", "Action": actions, "Resource": "*", **others}


def _policy(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


# Ways to grant the permission to a user or role. Each returns the request that revokes it.


async def _by_key_policy(life: _Life, arn: str) -> Shape:
    await life.change(life.key_policy(arn))
    return life.key_policy()


async def _by_own_policy(life: _Life, arn: str, *, after: float | None = None) -> Shape:
    """Grants the permission through an inline policy. If `after` (Unix time) is set, it applies only to sessions that
    began in a later second."""
    only = {} if after is None else {"Condition": {"DateGreaterThan": {"aws:TokenIssueTime": date_text(after)}}}
    document = _policy(_allowing(**only))
    if ":role/" in arn:
        await life.change(iam.PutRolePolicyRequest(role_name=life.name, policy_name=POLICY, policy_document=document))
        return iam.DeleteRolePolicyRequest(role_name=life.name, policy_name=POLICY)
    await life.change(iam.PutUserPolicyRequest(user_name=life.name, policy_name=POLICY, policy_document=document))
    return iam.DeleteUserPolicyRequest(user_name=life.name, policy_name=POLICY)


async def _by_grant(life: _Life, arn: str) -> Shape:
    request = wire.CreateGrantRequest(key_id=life.key.key_id, grantee_principal=arn, operations=OPERATIONS)
    made: wire.CreateGrantResponse = await life.change(request)
    return wire.RevokeGrantRequest(key_id=life.key.key_id, grant_id=made.grant_id)


_WAYS: Final[tuple[Callable[[_Life, str], Awaitable[Shape]], ...]] = (_by_key_policy, _by_own_policy, _by_grant)


async def _give_and_end(life: _Life, holder: StepContext, arn: str) -> None:
    for _ in range(TURNS):
        ending = await life.step.rng.choice(_WAYS)(life, arn)
        await life.look(holder)
        await life.change(ending)
        await life.look(holder)


# Scenarios.


async def _of_a_user(life: _Life) -> None:
    """Grants and revokes a user's permission, then deactivates the user's access key."""
    user = await life.new_user()
    own = await life.new_access_key()
    async with life.holding(own) as holder:
        await _give_and_end(life, holder, user.arn)
        await life.change(
            iam.UpdateAccessKeyRequest(user_name=life.name, access_key_id=own.access_key_id, status="Inactive")
        )
        await life.look(holder)


async def _of_a_role(life: _Life) -> None:
    """Grants and revokes a role's permission. Then revokes the role's existing sessions as on AWS, with a policy that
    allows only sessions that begin later.

    The next session has the same name as the revoked one. Finally the role is deleted while that session's credentials
    are still in use.
    """
    user = await life.new_user()
    takes_roles = _policy(_allowing("sts:AssumeRole"))
    await life.change(
        iam.PutUserPolicyRequest(user_name=life.name, policy_name="takes-roles", policy_document=takes_roles)
    )
    trust = _policy({"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": user.arn}})
    request = iam.CreateRoleRequest(
        role_name=life.name, assume_role_policy_document=trust, max_session_duration=SESSION_SECONDS
    )
    role: iam.Role = (await life.change(request)).role
    taking = sts.AssumeRoleRequest(role_arn=role.arn, role_session_name="nightly", duration_seconds=SESSION_SECONDS)
    async with life.holding(await life.new_access_key(), is_native=True) as taker:
        taken: sts.AssumeRoleResponse = await life.change(taking, by=taker)
        async with life.holding(taken.credentials, is_native=True) as holder:
            await _give_and_end(life, holder, role.arn)
            ending = await _by_own_policy(life, role.arn)
            await life.look(holder)
            await _by_own_policy(life, role.arn, after=taken.credentials.expiration - SESSION_SECONDS)
            await life.look(holder)
        await trio.sleep(NEXT_SECOND)
        taken = await life.change(taking, by=taker)
    async with life.holding(taken.credentials, is_native=True) as holder:
        await life.look(holder)
        await life.change(ending)
        await life.change(iam.DeleteRoleRequest(role_name=life.name))
        await life.look(holder)


async def _of_a_name(life: _Life) -> None:
    """Recreates a user under the same name. The new user has none of the old one's permissions until the key policy is
    put again."""
    for is_anew in (False, True):
        user = await life.new_user()
        own = await life.new_access_key()
        async with life.holding(own) as holder:
            if is_anew:
                await life.look(holder)
            await life.change(life.key_policy(user.arn))
            await life.look(holder)
        await life.change(iam.DeleteAccessKeyRequest(user_name=life.name, access_key_id=own.access_key_id))
        await life.change(iam.DeleteUserRequest(user_name=life.name))


async def _of_another_account(life: _Life) -> None:
    """Lets another account's root use one key, which it knows only by an alias, and then points the alias at another
    key."""
    others = [key for key in life.step.pool.keys if key is not life.key and key.belief is LastKnownState.ENABLED]
    if not others:
        return
    alias = f"alias/lent-{life.name}"
    await life.change(life.key_policy(f"arn:aws:iam::{BORROWER}:root"))
    await life.change(wire.CreateAliasRequest(alias_name=alias, target_key_id=life.key.key_id))
    async with life.holding(await life.change(admin.CreateAccessKeyRequest(account=BORROWER))) as holder:
        await life.look(holder, key_id=life.key.alias_arn(alias))
        other = life.step.rng.choice(others)
        await life.change(wire.UpdateAliasRequest(alias_name=alias, target_key_id=other.key_id))
        await life.look(holder, key_id=life.key.alias_arn(alias))
    await life.change(wire.DeleteAliasRequest(alias_name=alias))


_LIVES: Final = (_of_a_user, _of_a_role, _of_a_name, _of_another_account)


async def _of_a_service(life: _Life) -> None:
    """Grants a service access to the account, and revokes it.

    With access, the service can use its AWS managed key and a key whose policy allows it. Nobody else can use the
    managed key, and the service can only through its role. After revocation it can use nothing, and its old credentials
    stay invalid even if access is granted again.
    """
    registering = admin.RegisterServiceRequest(name=f"sim{life.step.rng.randrange(10**9)}")
    made: admin.RegisterServiceResponse = await life.change(registering)
    letting_in = iam.CreateServiceLinkedRoleRequest(aws_service_name=made.principal)
    own = await life.change(admin.CreateAccessKeyRequest(account=made.account))
    async with life.holding(own, is_native=True) as program:
        role: iam.Role = (await life.change(letting_in)).role
        described = await life.root.ask(wire.DescribeKeyRequest(key_id=managed_alias(made.name)), at=life.root.node())
        if not isinstance(described, wire.DescribeKeyResponse):
            return
        managed = described.key_metadata.arn
        taking = sts.AssumeRoleRequest(role_arn=role.arn, role_session_name=made.name, duration_seconds=HOUR_S)
        throwing_out = iam.DeleteServiceLinkedRoleRequest(role_name=role.role_name)
        taken: sts.AssumeRoleResponse = await life.change(taking, by=program)
        async with life.holding(taken.credentials, is_native=True) as holder:
            await life.look(holder, key_id=managed)
            await life.look(life.step, key_id=managed)
            await life.look(program, key_id=managed)
            ending = await _by_key_policy(life, role.arn)
            await life.look(holder)
            await life.change(ending)
            await life.look(holder)
            await life.change(throwing_out)
            await life.look(holder, key_id=managed)
            await life.change(letting_in)
            await life.look(holder, key_id=managed)
        taken = await life.change(taking, by=program)
    async with life.holding(taken.credentials, is_native=True) as holder:
        await life.look(holder, key_id=managed)
        await life.change(throwing_out)
        await life.look(holder, key_id=managed)


async def right(step: StepContext) -> None:
    await _live(step, step.rng.choice(_LIVES))


async def service(step: StepContext) -> None:
    await _live(step, _of_a_service)


async def _live(step: StepContext, through: Callable[[_Life], Awaitable[None]]) -> None:
    key = step.pool.key(step.rng, LastKnownState.ENABLED)
    if key is None:
        return
    life = _Life(step, key)
    try:
        await through(life)
    except StepAborted:
        return
    except KmsError as refusal:  # A login failed, although no access key is revoked before its login.
        if not refusal.retryable:
            message = f"an access key of {life.name} was made and is refused at the log-in: {refusal.code}"
            step.shared.failures.append(Failure("currency", message, step.shared.record.now_ns()))
    except KeyclusterError:
        return  # No node could be reached.


RIGHTS_STEPS: Final[dict[str, StepFunction]] = {"right": right, "service": service}
