"""Control-plane writes and reads.

Each write is chosen by a `draw_…` function, so that `bursts.py` can probe its effect.
"""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.schema.key_stores.records import AWS_CLOUDHSM
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape, Tag
from keycluster.simulations.workload.pool import KnownKey, LastKnownState
from keycluster.simulations.workload.step_context import StepContext, StepFunction

TAG_KEYS: Final = ("tenant", "cost centre", "stage", "ü")
PAGES_MAX: Final = 6
PAGE_LIMITS: Final = (None, None, 1, 3)
DELETION_WINDOW_DAYS: Final = (7, 7, 14, 30)  # Includes the minimum and the maximum.
ROTATION_DAYS: Final = (None, 90, 365)
IN_STORE_CHANCE: Final = 0.6  # Chance that a new key goes into the account's custom key store, if it has one.

Draw = Callable[[StepContext], Shape | None]
"""Draws a request, or returns None if there is no suitable resource yet."""


# Writes.


def draw_create_key(step: StepContext) -> Shape | None:
    """Draws a CreateKey, or returns None if there are enough keys. Clients share a few keys, so that their calls
    conflict."""
    if len(step.pool.keys) + step.pool.creating >= step.plan.keys_max:
        return None
    tags = _tags(step) if step.rng.random() < 0.3 else None
    store = step.pool.key_store if step.pool.key_store and step.rng.random() < IN_STORE_CHANCE else None
    return wire.CreateKeyRequest(
        description=_description(step), tags=tags, origin=AWS_CLOUDHSM if store else None, custom_key_store_id=store
    )


def _description(step: StepContext) -> str:
    return step.rng.choice(("", f"for {step.caller.name}, {step.rng.randrange(1_000)}"))


def _tags(step: StepContext) -> tuple[Tag, ...]:
    keys = step.rng.sample(TAG_KEYS, step.rng.randint(1, 2))
    return tuple(Tag(tag_key=key, tag_value=str(step.rng.randrange(100))) for key in keys)


def _on_key(make: Callable[[StepContext, str], Shape], *beliefs: LastKnownState) -> Draw:
    """Returns a `Draw` that picks a key, usually one believed to be in one of these states, and names it by id or
    ARN."""

    def draw(step: StepContext) -> Shape | None:
        key = step.pool.key(step.rng, *(beliefs if step.rng.random() < 0.8 else ()))
        return None if key is None else make(step, step.pool.reference(step.rng, key, aliases=False))

    return draw


draw_enable_key = _on_key(lambda step, key: wire.EnableKeyRequest(key_id=key), LastKnownState.DISABLED)
draw_disable_key = _on_key(lambda step, key: wire.DisableKeyRequest(key_id=key), LastKnownState.ENABLED)
_draw_any_deletion = _on_key(
    lambda step, key: wire.ScheduleKeyDeletionRequest(
        key_id=key, pending_window_in_days=step.rng.choice(DELETION_WINDOW_DAYS)
    ),
    LastKnownState.DISABLED,
)
draw_cancel_deletion = _on_key(lambda step, key: wire.CancelKeyDeletionRequest(key_id=key), LastKnownState.PENDING)
draw_update_description = _on_key(
    lambda step, key: wire.UpdateKeyDescriptionRequest(key_id=key, description=_description(step))
)
draw_tag = _on_key(lambda step, key: wire.TagResourceRequest(key_id=key, tags=_tags(step)))
draw_untag = _on_key(lambda step, key: wire.UntagResourceRequest(key_id=key, tag_keys=(step.rng.choice(TAG_KEYS),)))
draw_enable_rotation = _on_key(
    lambda step, key: wire.EnableKeyRotationRequest(key_id=key, rotation_period_in_days=step.rng.choice(ROTATION_DAYS)),
    LastKnownState.ENABLED,
)
draw_disable_rotation = _on_key(lambda step, key: wire.DisableKeyRotationRequest(key_id=key), LastKnownState.ENABLED)
draw_rotate_on_demand = _on_key(lambda step, key: wire.RotateKeyOnDemandRequest(key_id=key), LastKnownState.ENABLED)


def draw_schedule_deletion(step: StepContext) -> Shape | None:
    """Draws a ScheduleKeyDeletion, or returns None if too few usable keys would remain."""
    pending = sum(key.belief is LastKnownState.PENDING for key in step.pool.keys)
    return _draw_any_deletion(step) if 2 * (pending + 1) <= len(step.pool.keys) else None


def draw_put_policy(step: StepContext) -> Shape | None:
    """Draws a PutKeyPolicy of the default policy with a different Id, which changes the text but not the
    permissions."""
    key = step.pool.key(step.rng)
    if key is None:
        return None
    account = AccountId(key.arn.split(":")[4])
    text = default_policy(account, "aws").replace("key-default-1", f"written-{step.rng.randrange(1_000)}")
    return wire.PutKeyPolicyRequest(key_id=key.key_id, policy=text)


def draw_create_alias(step: StepContext) -> Shape | None:
    free = [alias for alias in step.pool.aliases if alias not in step.pool.targets]
    return _aliasing(step, free, wire.CreateAliasRequest)


def draw_update_alias(step: StepContext) -> Shape | None:
    return _aliasing(step, list(step.pool.targets), wire.UpdateAliasRequest)


def _aliasing(
    step: StepContext, likely: list[str], request: type[wire.CreateAliasRequest | wire.UpdateAliasRequest]
) -> Shape | None:
    key = step.pool.key(step.rng, LastKnownState.ENABLED)
    alias = step.rng.choice(likely if likely and step.rng.random() < 0.85 else step.pool.aliases)
    return None if key is None else request(alias_name=alias, target_key_id=step.rng.choice((key.key_id, key.arn)))


def draw_delete_alias(step: StepContext) -> Shape | None:
    likely = list(step.pool.targets)
    alias = step.rng.choice(likely if likely and step.rng.random() < 0.85 else step.pool.aliases)
    return wire.DeleteAliasRequest(alias_name=alias)


CHANGES: Final[dict[str, Draw]] = {
    "create_key": draw_create_key,
    "disable_key": draw_disable_key,
    "enable_key": draw_enable_key,
    "schedule_deletion": draw_schedule_deletion,
    "cancel_deletion": draw_cancel_deletion,
    "update_description": draw_update_description,
    "create_alias": draw_create_alias,
    "update_alias": draw_update_alias,
    "delete_alias": draw_delete_alias,
    "tag": draw_tag,
    "untag": draw_untag,
    "put_policy": draw_put_policy,
    "enable_rotation": draw_enable_rotation,
    "disable_rotation": draw_disable_rotation,
    "rotate_on_demand": draw_rotate_on_demand,
}
"""The writes, by step name."""


def draw_planned_change(step: StepContext) -> Shape | None:
    """Draws one of the writes that the plan has. The checkers may have no model for those that it leaves out."""
    names = [name for name in CHANGES if step.plan.weights.get(name)]
    return CHANGES[step.rng.choice(names)](step) if names else None


def _asking(draw: Draw) -> StepFunction:
    async def run(step: StepContext) -> None:
        request = draw(step)
        if request is not None:
            await step.ask(request, at=step.node())

    return run


# Reads.


def _any_key(step: StepContext, *, aliases: bool = False) -> str | None:
    key: KnownKey | None = step.pool.key(step.rng)
    return None if key is None else step.pool.reference(step.rng, key, aliases=aliases)


def draw_describe(step: StepContext) -> Shape | None:
    key_id = step.rng.choice(step.pool.aliases) if step.rng.random() < 0.2 else _any_key(step, aliases=True)
    return None if key_id is None else wire.DescribeKeyRequest(key_id=key_id)


def draw_get_policy(step: StepContext) -> Shape | None:
    key_id = _any_key(step)
    return None if key_id is None else wire.GetKeyPolicyRequest(key_id=key_id)


def draw_get_rotation_status(step: StepContext) -> Shape | None:
    key_id = _any_key(step)
    return None if key_id is None else wire.GetKeyRotationStatusRequest(key_id=key_id)


def _paged(
    make: Callable[[StepContext, str | None], Callable[[int | None, str | None], Shape]], *, of_key: bool
) -> StepFunction:
    """Returns a step that reads a list page by page."""

    async def run(step: StepContext) -> None:
        key_id = _any_key(step) if of_key else None
        if of_key and key_id is None:
            return
        page, limit, marker = make(step, key_id), step.rng.choice(PAGE_LIMITS), None
        for _ in range(PAGES_MAX):
            answer = await step.ask(page(limit, marker), at=step.node())
            marker = getattr(answer, "next_marker", None)
            if marker is None:
                return

    return run


list_keys = _paged(
    lambda step, key: lambda limit, marker: wire.ListKeysRequest(limit=limit, marker=marker), of_key=False
)


def _aliases_page(step: StepContext, key_id: str | None) -> Callable[[int | None, str | None], Shape]:
    of_key = _any_key(step) if step.rng.random() < 0.5 else None
    return lambda limit, marker: wire.ListAliasesRequest(key_id=of_key, limit=limit, marker=marker)


def _tags_page(step: StepContext, key_id: str | None) -> Callable[[int | None, str | None], Shape]:
    return lambda limit, marker: wire.ListResourceTagsRequest(key_id=key_id or "", limit=limit, marker=marker)


def _rotations_page(step: StepContext, key_id: str | None) -> Callable[[int | None, str | None], Shape]:
    which = step.rng.choice((None, "ALL_KEY_MATERIAL"))
    return lambda limit, marker: wire.ListKeyRotationsRequest(
        key_id=key_id or "", include_key_material=which, limit=limit, marker=marker
    )


CONTROL_STEPS: Final[dict[str, StepFunction]] = {
    **{name: _asking(draw) for name, draw in CHANGES.items()},
    "describe": _asking(draw_describe),
    "get_policy": _asking(draw_get_policy),
    "get_rotation_status": _asking(draw_get_rotation_status),
    "list_keys": list_keys,
    "list_aliases": _paged(_aliases_page, of_key=False),
    "list_tags": _paged(_tags_page, of_key=True),
    "list_rotations": _paged(_rotations_page, of_key=True),
}
