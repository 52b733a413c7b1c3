"""Probes every node immediately after a write has returned, and requests writes twice.

This tests contract 2 where it is hardest to keep. As soon as one node acknowledges a write, every node gets a request
that the write has just allowed or forbidden.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import trio

from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.workload.aws_api_client import AwsApiClient
from keycluster.simulations.workload.control_steps import CHANGES, draw_planned_change
from keycluster.simulations.workload.step_context import StepContext, StepFunction

LOOK_SECONDS: Final = 2.0
"""The timeout for a probe at one node, which may be permanently down."""

STATE_CHANGES: Final = frozenset({"disable_key", "enable_key", "schedule_deletion", "cancel_deletion"})
"""Writes that are drawn twice as often, because a node that acts on an old key state does something forbidden."""

_PLAINTEXT: Final = b"looked at"


Look = Callable[[StepContext, Any, Any], Sequence[Shape]]
"""Takes a write and its response, and returns probes that show whether a node has applied the write."""


def looks_after(step: StepContext, request: Shape, response: Shape) -> Sequence[Shape]:
    """Returns probes that show whether a node has applied the write."""
    return LOOKS[type(request)](step, request, response)


def _encrypting(key_id: str) -> Shape:
    return wire.EncryptRequest(key_id=key_id, plaintext=_PLAINTEXT)


def _using(step: StepContext, request: Any, response: Shape) -> Sequence[Shape]:
    """Returns probes that show whether the key is usable: Encrypt, and sometimes Decrypt of an earlier ciphertext."""
    key_id, about = request.key_id, step.pool.about(request)
    blobs = [known for known in step.pool.blobs[-200:] if known.key_id == about]
    if not blobs or step.rng.random() < 0.5:
        return (_encrypting(key_id),)
    known = step.rng.choice(blobs)
    opening = wire.DecryptRequest(ciphertext_blob=known.blob, encryption_context=known.context)
    return (_encrypting(key_id), opening)


def _created(step: StepContext, request: wire.CreateKeyRequest, response: wire.CreateKeyResponse) -> Sequence[Shape]:
    key_id = response.key_metadata.key_id
    return (_encrypting(key_id), wire.DescribeKeyRequest(key_id=key_id))


def _named(step: StepContext, request: Any, response: Shape) -> Sequence[Shape]:
    return (_encrypting(request.alias_name), wire.DescribeKeyRequest(key_id=request.alias_name))


def _rotated(step: StepContext, request: wire.RotateKeyOnDemandRequest, response: Shape) -> Sequence[Shape]:
    data_key = wire.GenerateDataKeyRequest(key_id=request.key_id, key_spec="AES_256")
    return (data_key, wire.ListKeyRotationsRequest(key_id=request.key_id))


def _by(look: Callable[[str], Shape]) -> Look:
    return lambda step, request, response: (look(request.key_id),)


_TAGS = _by(lambda key_id: wire.ListResourceTagsRequest(key_id=key_id))
_ROTATION = _by(lambda key_id: wire.GetKeyRotationStatusRequest(key_id=key_id))

LOOKS: Final[dict[type[Shape], Look]] = {
    wire.CreateKeyRequest: _created,
    wire.EnableKeyRequest: _using,
    wire.DisableKeyRequest: _using,
    wire.ScheduleKeyDeletionRequest: _using,
    wire.CancelKeyDeletionRequest: _using,
    wire.UpdateKeyDescriptionRequest: _by(lambda key_id: wire.DescribeKeyRequest(key_id=key_id)),
    wire.CreateAliasRequest: _named,
    wire.UpdateAliasRequest: _named,
    wire.DeleteAliasRequest: _named,
    wire.TagResourceRequest: _TAGS,
    wire.UntagResourceRequest: _TAGS,
    wire.PutKeyPolicyRequest: _by(lambda key_id: wire.GetKeyPolicyRequest(key_id=key_id)),
    wire.EnableKeyRotationRequest: _ROTATION,
    wire.DisableKeyRotationRequest: _ROTATION,
    wire.RotateKeyOnDemandRequest: _rotated,
}


async def look_everywhere(step: StepContext, looks: Sequence[Shape]) -> None:
    """Sends a randomly chosen probe to each node, concurrently."""
    async with trio.open_nursery() as nursery:
        for node in step.caller.client.nodes:
            look = step.rng.choice(looks)
            nursery.start_soon(partial(step.ask, look, at=node, seconds=LOOK_SECONDS))


async def change_and_look(step: StepContext) -> None:
    """Performs a random write from the plan and, if it succeeds, probes every node."""
    names = [name for name in CHANGES if step.plan.weights.get(name)]
    names += [name for name in names if name in STATE_CHANGES]
    request = CHANGES[step.rng.choice(names)](step) if names else None
    if request is None:
        return
    response = await step.ask(request, at=step.node())
    if response is not None:
        await look_everywhere(step, looks_after(step, request, response))


async def repeat(step: StepContext) -> None:
    """Repeats an earlier write with the same request id, possibly at another node or under another leader."""
    known = [change for change in step.pool.changes if change.api == step.caller.client.kind]
    if known:
        change = step.rng.choice(known)
        await step.ask(change.request, at=step.node(), request_id=change.request_id)


async def twins(step: StepContext) -> None:
    """Sends the same write twice concurrently, each to a random node."""
    request = draw_planned_change(step)
    if request is None:
        return
    request_id = step.request_id()
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            node = step.rng.choice(step.caller.client.nodes)
            nursery.start_soon(partial(step.ask, request, at=node, request_id=request_id))


async def misuse_id(step: StepContext) -> None:
    """Sends a different write with the request id of a successful one. It must be rejected and have no effect.

    Skipped for the AWS API, where the request id also depends on the request's content.
    """
    api = step.caller.client.kind
    made = [change for change in step.pool.changes if change.is_made and change.api == api != AwsApiClient.kind]
    if not made:
        return
    change, request = step.rng.choice(made), draw_planned_change(step)
    if request is not None and request != change.request:
        await step.ask(request, at=step.node(), request_id=change.request_id)


BURST_STEPS: Final[dict[str, StepFunction]] = {
    "change_and_look": change_and_look,
    "repeat": repeat,
    "twins": twins,
    "misuse_id": misuse_id,
}
