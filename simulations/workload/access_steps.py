"""The lifecycle of an access key: it is created, used at every node, deactivated while in use, and then rejected by
every node."""

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.client.errors import KeyclusterError, KmsError
from keycluster.cluster.wire import admin
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape, Tag
from keycluster.simulations.runs import Failure
from keycluster.simulations.workload.api_client import ApiClient
from keycluster.simulations.workload.bursts import LOOK_SECONDS, look_everywhere
from keycluster.simulations.workload.pool import KnownKey, LastKnownState
from keycluster.simulations.workload.step_context import Caller, StepContext, StepFunction

USES: Final = 3
"""The number of calls that may be in flight when the access key is deactivated."""


async def access_key(step: StepContext) -> None:
    key = step.pool.key(step.rng, LastKnownState.ENABLED)
    if key is None:
        return
    operator = step.by(step.caller.operator or step.caller)
    account = key.arn.split(":")[4]
    made = await operator.ask(admin.CreateAccessKeyRequest(account=account))
    if isinstance(made, admin.CreateAccessKeyResponse):
        await _live(step, operator, key, Credentials(made.access_key_id, made.secret_access_key))


async def _live(step: StepContext, operator: StepContext, key: KnownKey, credentials: Credentials) -> None:
    is_withdrawn = False
    try:
        async with step.caller.open_client(credentials) as client:
            holder = step.by(holder_of(step, credentials, client))
            await look_everywhere(holder, (_encrypting(key),))
            is_withdrawn = await _withdraw_in_use(holder, operator, key, credentials)
            if is_withdrawn:
                await look_everywhere(holder, _uses(holder, key))
    except KmsError as refusal:  # The login was rejected, although the access key hasn't been deactivated yet.
        if not refusal.retryable:
            message = f"access key {credentials.access_key_id} was made and is refused at the log-in: {refusal.code}"
            step.shared.failures.append(Failure("currency", message, step.shared.record.now_ns()))
    except KeyclusterError:
        return  # No node could be reached.
    if is_withdrawn:
        await _try_again(step, key, credentials)


async def _withdraw_in_use(holder: StepContext, operator: StepContext, key: KnownKey, credentials: Credentials) -> bool:
    """Deactivates the access key while calls are using it. Returns whether the deactivation definitely succeeded."""
    async with trio.open_nursery() as nursery:
        for _ in range(USES):
            use = holder.rng.choice(_uses(holder, key))
            nursery.start_soon(partial(holder.ask, use, at=holder.node(), seconds=LOOK_SECONDS))
        withdrawn = await operator.ask(admin.DeactivateAccessKeyRequest(access_key_id=credentials.access_key_id))
    return withdrawn is not None


async def _try_again(step: StepContext, key: KnownKey, credentials: Credentials) -> None:
    """Logs in again with the deactivated key. A node that is out of date may accept the login, but must reject all
    requests."""
    with suppress(KeyclusterError):
        async with step.caller.open_client(credentials) as client:
            holder = step.by(holder_of(step, credentials, client, suffix=" again"))
            await look_everywhere(holder, _uses(holder, key))


def holder_of(step: StepContext, credentials: Credentials, client: ApiClient, *, suffix: str = "") -> Caller:
    """Returns a caller that uses this access key. Each client gets its own name, since each must learn the region's
    time separately."""
    return Caller(
        name=f"{step.caller.name}/{credentials.access_key_id[-4:]}{suffix}",
        client=client,
        client_environment=step.caller.client_environment,
        open_client=step.caller.open_client,
        access_key_id=credentials.access_key_id,
        account=step.caller.account,
    )


def _uses(step: StepContext, key: KnownKey) -> tuple[Shape, ...]:
    tag = Tag(tag_key="withdrawn", tag_value=str(step.rng.randrange(100)))
    return (
        _encrypting(key),
        wire.DescribeKeyRequest(key_id=key.key_id),
        wire.TagResourceRequest(key_id=key.key_id, tags=(tag,)),
    )


def _encrypting(key: KnownKey) -> Shape:
    return wire.EncryptRequest(key_id=key.key_id, plaintext=b"by an access key of its own")


ACCESS_STEPS: Final[dict[str, StepFunction]] = {"access_key": access_key}
