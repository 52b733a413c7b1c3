"""Request handlers for the guardrail, and for resetting a key's policy."""

from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from keycluster.cluster.authorisation.analysis.guardrail_losses import LossScan, Position
from keycluster.cluster.authorisation.request_context import Sender
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.void_restrictions import check_guardrail_restrictions
from keycluster.cluster.schema.accounts.guardrail import ResetKeyPolicy, SetGuardrail, load_guardrail
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.region.custody import load_quorum
from keycluster.cluster.state_machine.accounts.guardrail import check_guardrail
from keycluster.cluster.types import SECOND, ClusterTime, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import NotFoundException, ValidationException
from keycluster.cluster.wire.guardrail_losses import loss_sentences
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

PAGE_SLICES: Final = 64
PAGE_LOSSES: Final = 100
"""The number of entries after which a page ends. One can have 200 actions."""
REQUEST_SCAN_S: Final = 5.0
"""The time for finding the losses in an officers' request. It is half of the client's default timeout."""
REQUEST_CHARACTERS_MAX: Final = 16_000


async def get_guardrail(
    node: OperatorContext, call: OperatorCall[admin.GetGuardrailRequest]
) -> admin.GetGuardrailResponse:
    guardrail = await node.read(lambda view: load_guardrail(view, node.context.region_record))
    if guardrail is None:
        return admin.GetGuardrailResponse()
    return admin.GetGuardrailResponse(policy=guardrail.policy, updated=guardrail.updated / SECOND)


async def set_guardrail(
    node: OperatorContext, call: OperatorCall[admin.SetGuardrailRequest]
) -> admin.SetGuardrailResponse:
    """Checks the policy before it proposes it, so that no officers are asked to approve an invalid one."""
    losses = ""
    if text := call.request.policy:
        present = await _check(node, text)
        if (await node.read(load_quorum)).threshold:
            losses = await _losses_for_officers(node, call.caller, present, call.request.policy)
    await node.propose(call, SetGuardrail(text or None, losses))
    return admin.SetGuardrailResponse()


async def preview_guardrail(
    node: OperatorContext, call: OperatorCall[admin.PreviewGuardrailRequest]
) -> admin.PreviewGuardrailResponse:
    text, marker = call.request.policy, call.request.marker
    try:
        at: Position | None = Position() if marker is None else msgspec.msgpack.decode(marker, type=Position)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ValidationException("The Marker is not from a previous response") from None
    scan = await node.compute(partial(LossScan, node.context.region_record, await _check(node, text), text))
    for _ in range(PAGE_SLICES):
        if at is not None and len(scan.losses) < PAGE_LOSSES:
            at = await _check_slice(node, call.caller, scan, at)
    return admin.PreviewGuardrailResponse(
        losses=_losses(scan), next_marker=None if at is None else msgspec.msgpack.encode(at)
    )


async def _check(node: OperatorContext, text: str) -> str | None:
    """Raises KmsError unless the text can be the new guardrail. Returns the present one."""
    version = node.context.region_record.version
    await node.read(lambda view: check_guardrail(view, text, version))
    stored = await node.read(lambda view: load_guardrail(view, node.context.region_record))
    present = None if stored is None else stored.policy
    await node.compute(partial(check_guardrail_restrictions, text, present or ""))
    return present


async def _losses_for_officers(node: OperatorContext, caller: Caller, present: str | None, proposed: str) -> str:
    deadline = trio.current_time() + REQUEST_SCAN_S
    scan = await node.compute(partial(LossScan, node.context.region_record, present, proposed))
    at = await _check_slice(node, caller, scan, Position())
    while at is not None and trio.current_time() < deadline:
        at = await _check_slice(node, caller, scan, at)
    sentences, lines, room = await node.compute(partial(loss_sentences, _losses(scan))), [], REQUEST_CHARACTERS_MAX
    for sentence in sentences:
        if (room := room - len(sentence)) >= 0:
            lines.append(sentence)
    if more := len(sentences) - len(lines):
        lines.append(f"INCOMPLETE: {more:,} further losses don't fit here. Ask for the output of --dry-run.")
    if at is not None:
        lines.append(f"INCOMPLETE: the check ran out of time in account {at.account}. Ask for the output of --dry-run.")
    return "\n".join(lines) or "Nobody loses access."


async def _check_slice(node: OperatorContext, caller: Caller, scan: LossScan, after: Position) -> Position | None:
    # The scan takes the time and the caller of a future request as unknown, so it reads neither from the sender.
    sender = partial(Sender, node.context.region_record.region, ClusterTime(0), caller, None)
    await trio.lowlevel.checkpoint()
    return await node.read(lambda view: scan.check_slice(sender(view), after))


def _losses(scan: LossScan) -> tuple[admin.GuardrailLoss, ...]:
    return tuple(replace(loss, count=count) for loss, count in scan.losses.items())


async def reset_key_policy(
    node: OperatorContext, call: OperatorCall[admin.ResetKeyPolicyRequest]
) -> admin.ResetKeyPolicyResponse:
    reference = call.request.key_id
    key = await node.read(lambda view: load_key(view, KeyId(reference.rpartition(":key/")[2])))
    # A multi-Region key has the same id in each region, so an ARN from another one must not reset this one.
    if key is None or reference not in (key.key_id, key_arn(node.context.region_record, key.account, key.key_id)):
        raise NotFoundException(f"This region has no key with the id or ARN {reference}")
    outcome = await node.propose(call, ResetKeyPolicy(key.key_id))
    return msgspec.msgpack.decode(outcome, type=admin.ResetKeyPolicyResponse)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "GetGuardrail": get_guardrail,
    "PreviewGuardrail": preview_guardrail,
    "SetGuardrail": set_guardrail,
    "ResetKeyPolicy": reset_key_policy,
}
