"""Request handlers for cluster time."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.accounts.records import is_paused
from keycluster.cluster.schema.keys.records import DueKind, load_key, parse_due_row
from keycluster.cluster.schema.keys.waiting_periods import due_destructions, load_period, wait_left_ns
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.clock import ClockRecord, ConfirmTime, load_clock
from keycluster.cluster.state_machine.region.clock import confirmation_destroys
from keycluster.cluster.types import SECOND, WallTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import KeyUnavailableException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

PAGE: Final = 100
_KINDS: Final[dict[int, str]] = {DueKind.DELETION: "key", DueKind.EXPIRY: "material", DueKind.CLOSURE: "account"}


async def describe_time(
    node: OperatorContext, call: OperatorCall[admin.DescribeTimeRequest]
) -> admin.DescribeTimeResponse:
    return await node.read(partial(_describe, node, call.request.marker or b""))


def _clocks(node: OperatorContext, view: StateReader) -> tuple[WallTime, ClockRecord]:
    """Returns the median and the stored clock. Raises KmsError if the effect of a confirmation can't be told."""
    median, clock = node.consensus.status().median_clock, load_clock(view)
    if median is None or clock is None:
        raise KeyUnavailableException("This node hasn't received the region's time recently")
    return median, clock


def _doomed(node: OperatorContext, view: StateReader, row: bytes) -> str:
    """Returns the ARN of the key or account that a row of `Table.DUE` will destroy, or ""."""
    region, (_, key_id) = node.context.region_record, parse_due_row(row)
    if row[0] == DueKind.CLOSURE:
        return f"arn:{region.partition}:iam::{key_id}:root"
    key = load_key(view, key_id)
    return "" if key is None or is_paused(view, row) else key_arn(region, key.account, key_id)


def _describe(node: OperatorContext, marker: bytes, view: StateReader) -> admin.DescribeTimeResponse:
    median, clock = _clocks(node, view)
    rows, due = due_destructions(view, median, after=marker, limit=PAGE), []
    clock = replace(clock, median=median)
    for row in rows:
        date, key_id = parse_due_row(row)
        if (arn := _doomed(node, view, row)) and confirmation_destroys(view, clock, median, key_id, date):
            period, length_s, elapsed_s = load_period(view, key_id, date), None, None
            if period is not None and period.running_start is not None:
                length_s = max(0, period.running_end - period.running_start) / SECOND
                elapsed_s = min(length_s, (clock.running_ns - period.running_start) / SECOND)
            due.append(
                admin.DueDestruction(
                    key_arn=arn,
                    kind=_KINDS[row[0]],
                    date=date / SECOND,
                    wait_seconds=wait_left_ns(view, clock, key_id, date) / SECOND,
                    period_seconds=length_s,
                    elapsed_seconds=elapsed_s,
                )
            )
    return admin.DescribeTimeResponse(
        clock_time=median / SECOND,
        cluster_time=node.context.now() / SECOND,
        proven_time=clock.proven / SECOND or None,
        due=tuple(due),
        next_marker=rows[-1] if len(rows) == PAGE else None,
    )


async def confirm_time(
    node: OperatorContext, call: OperatorCall[admin.ConfirmTimeRequest]
) -> admin.ConfirmTimeResponse:
    _clocks(node, node.consensus.view)
    await node.propose(call, ConfirmTime())
    return admin.ConfirmTimeResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"ConfirmTime": confirm_time, "DescribeTime": describe_time}
