"""Requests for another account's resources, which must never succeed. `checkers/isolation.py` checks them."""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape, Tag
from keycluster.simulations.workload.control_steps import draw_planned_change
from keycluster.simulations.workload.pool import AccountPool
from keycluster.simulations.workload.step_context import StepContext, StepFunction

_PLAINTEXT: Final = b"under somebody else's key"

ON_A_KEY: Final[tuple[Callable[[str], Shape], ...]] = (
    lambda key: wire.EncryptRequest(key_id=key, plaintext=_PLAINTEXT),
    lambda key: wire.GenerateDataKeyRequest(key_id=key, key_spec="AES_256"),
    lambda key: wire.DescribeKeyRequest(key_id=key),
)
"""Requests that take a key's id, its ARN or the ARN of an alias."""

ON_A_KEY_BY_ITSELF: Final[tuple[Callable[[str], Shape], ...]] = (
    lambda key: wire.DisableKeyRequest(key_id=key),
    lambda key: wire.TagResourceRequest(key_id=key, tags=(Tag(tag_key="whose", tag_value="mine"),)),
    lambda key: wire.GetKeyPolicyRequest(key_id=key),
    lambda key: wire.ListResourceTagsRequest(key_id=key),
    lambda key: wire.ListAliasesRequest(key_id=key),
    lambda key: wire.CreateAliasRequest(alias_name="alias/theirs", target_key_id=key),
)
"""Requests that take a key's id or ARN but no alias. ScheduleKeyDeletion is left out, since even a rejected request
would make the checkers expect a deletion."""


async def trespass(step: StepContext) -> None:
    theirs = step.shared.pool.of_another(step.rng, step.caller.account)
    if theirs is not None:
        await step.rng.choice((_use_key, _use_key, _use_alias, _open_blob, _use_request_id))(step, theirs)


async def _use_key(step: StepContext, theirs: AccountPool) -> None:
    key = step.rng.choice(theirs.keys)
    request = step.rng.choice(ON_A_KEY + ON_A_KEY_BY_ITSELF)(step.rng.choice((key.key_id, key.arn)))
    await step.ask(request, at=step.node())


async def _use_alias(step: StepContext, theirs: AccountPool) -> None:
    """Uses another account's alias by its ARN. A bare alias name would refer to the caller's own account."""
    alias = step.rng.choice(list(theirs.targets) or theirs.aliases)
    await step.ask(step.rng.choice(ON_A_KEY)(theirs.keys[0].alias_arn(alias)), at=step.node())


async def _open_blob(step: StepContext, theirs: AccountPool) -> None:
    """Tries to decrypt another account's blob, with or without a KeyId."""
    known = theirs.blob(step.rng, usable=True)
    if known is None:
        return
    key = theirs.find(known.key_id)
    names = [None] if key is None else [None, key.key_id, key.arn]
    request = wire.DecryptRequest(
        ciphertext_blob=known.blob, encryption_context=known.context, key_id=step.rng.choice(names)
    )
    await step.ask(request, at=step.node())


async def _use_request_id(step: StepContext, theirs: AccountPool) -> None:
    """Performs a write in the caller's account with a request id that another account has used, which must not matter.

    Often the request is identical too: the same CreateKey, or an alias of the same name.
    """
    known = [change for change in theirs.changes if change.api == step.caller.client.kind]
    if not known:
        return
    change = step.rng.choice(known)
    request: Shape | None = change.request
    if not isinstance(request, wire.CreateKeyRequest | wire.DeleteAliasRequest):
        request = draw_planned_change(step)
    if request is not None and step.caller.client.sends_ids:
        await step.ask(request, at=step.node(), request_id=change.request_id)


TRESPASSES: Final[dict[str, StepFunction]] = {"trespass": trespass}
