"""Remembers the outcomes of requests, so that a repeat gets the first outcome and changes nothing (security.md, 7).

A request is repeated when its answer was lost: by the client, or by a node that forwards a held command again. A repeat
has the same principal and request id. The same id with other parameters is an error.

Refusals are remembered like successes. Otherwise this could happen: a forwarded command is delayed, its repeat is
refused, the client is told so and corrects what was wrong, and then the delayed copy arrives and is carried out. It
would do what the client was told did not happen. Refusals that only say "try again" (`retryable`) are not remembered,
because their repeats must be able to succeed.

Limits per principal, all in running time, which no wall clock moves and which stands still while nobody leads
(timekeeping.py):

- Each request is remembered for `REMEMBERED_NS`, 10 minutes.
- Beyond `REMEMBERED_FREELY` requests, those older than `REMEMBERED_LEAST_NS` are dropped early. That is 3 minutes:
  AWS's SDKs wait a minute for an answer before they ask again.
- At `REMEMBERED_MAX` new requests are throttled, so that no younger one has to be dropped. From version 3 on an
  operator's aren't: its principal is its account's root, which a stolen root access key could use up.

Each request drops a few old ones of its own principal, and each Tick a few of the next principals in turn. So no single
entry is slow to apply.

A request that was forgotten must not be carried out again. So each caller's command has a date, `Command.asked`: when a
node takes the command from its caller, it notes the running time of the newest entry that it has applied. `apply`
refuses a command more than `AGE_NS_MAX` after its date, unless it is a repeat that is still remembered.

Why that is enough: let a request be carried out at running time C and later forgotten, at C + `REMEMBERED_LEAST_NS` or
after. A copy that arrives then and is not too old has a date of at least C + `REMEMBERED_LEAST_NS` - `AGE_NS_MAX`. So
the node that took it had applied the original request before the caller sent this copy. The argument needs only the
order of the log, no node's clock. A change can be made twice only if its caller repeats it minutes after it was made.
"""

from keycluster.cluster.invariant import InvariantBroken, require
from keycluster.cluster.schema.commands import (
    NO_REQUEST_ID,
    Command,
    CommandMalformed,
    Outcome,
    decode_outcome,
    encode_outcome,
)
from keycluster.cluster.schema.records import (
    PrincipalRecord,
    RequestOrderRecord,
    RequestRecord,
    StateReader,
    StateWriter,
    Table,
    decode_record,
    load,
    principal_row,
    request_order_row,
    request_row,
    store,
)
from keycluster.cluster.types import SECOND, RunningTime
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    IdempotentParameterMismatchException,
    ThrottlingException,
)

REMEMBERED_NS = 600 * SECOND
REMEMBERED_LEAST_NS = 180 * SECOND
AGE_NS_MAX = 30 * SECOND
"""Twice as much as a date may lag behind when it is set (`AHEAD_NS_MAX` in cluster_time.py), and far more than the few
seconds for which a node holds a command while nobody leads. It must be well below `REMEMBERED_LEAST_NS`: see above."""
AGED_TEXT = (
    "This copy of the request was under way for too long and was not carried out; an earlier one may have been. "
    "It may be repeated."
)
REMEMBERED_FREELY = 10_000
REMEMBERED_MAX = 400_000
DROPPED_PER_REQUEST = 3  # More than the one that is added, so that the number of remembered requests can fall.
DROPPED_PER_TICK = 128
PRINCIPALS_PER_TICK = 16


def is_remembered(command: Command) -> bool:
    """Whether the command's outcome is remembered.

    The region's own commands need no memory: they say which state they expect, and do nothing in any other.
    """
    return not command.caller.is_region and command.request_id != NO_REQUEST_ID


def check_age(command: Command, now: RunningTime) -> None:
    """Refuses a caller's command that was under way for too long, or whose date is later than any entry's.

    Raises DependencyTimeoutException, which says that the change may have been made: another copy of the command may
    have been carried out and forgotten since.
    """
    if not 0 <= now - command.asked <= AGE_NS_MAX:
        raise DependencyTimeoutException(AGED_TEXT)


def recall(state: StateWriter, command: Command, now: RunningTime) -> Outcome | None:
    """The remembered outcome of the request that `command` repeats, or None if it is new.

    Raises IdempotentParameterMismatchException if that request had other parameters.
    """
    row = request_row(principal_row(command.caller.requester), command.request_id)
    request = load(state, Table.REQUESTS, row, RequestRecord)
    if request is None or request.expires <= now:
        return None
    if request.params_hash != command.params_hash:
        raise IdempotentParameterMismatchException("This request id was used before with other parameters")
    try:
        return decode_outcome(request.outcome)
    except CommandMalformed:
        raise InvariantBroken("a remembered outcome doesn't decode") from None


def make_room(state: StateWriter, principal: str, now: RunningTime, *, is_exempt: bool = False) -> PrincipalRecord:
    """Forgets a few old requests of `principal` and returns the principal's updated record, for `remember`.

    Raises ThrottlingException if `REMEMBERED_MAX` requests remain, unless the caller `is_exempt`.
    """
    hashed = principal_row(principal)
    remembered = load(state, Table.PRINCIPALS, hashed, PrincipalRecord)
    if remembered is None:
        return PrincipalRecord(first=0, next=0)
    left, _ = _forget(state, hashed, remembered, now, most=DROPPED_PER_REQUEST)
    if left.next - left.first >= REMEMBERED_MAX and not is_exempt:
        raise ThrottlingException("Too many requests by this principal in the last minutes")
    return left


def remember(
    state: StateWriter, command: Command, outcome: Outcome, now: RunningTime, remembered: PrincipalRecord
) -> None:
    """Stores the outcome of `command`. `remembered` is the record that `make_room` returned."""
    hashed = principal_row(command.caller.requester)
    sequence, expires = remembered.next, RunningTime(now + REMEMBERED_NS)
    request = RequestRecord(command.params_hash, encode_outcome(outcome), expires, sequence)
    store(state, Table.REQUESTS, request_row(hashed, command.request_id), request)
    order = RequestOrderRecord(command.request_id, expires)
    store(state, Table.REQUEST_ORDER, request_order_row(hashed, sequence), order)
    store(state, Table.PRINCIPALS, hashed, PrincipalRecord(remembered.first, sequence + 1))


def forget_some(state: StateWriter, after: bytes, now: RunningTime) -> bytes:
    """Drops old requests of the principals whose rows follow `after`. Returns `after` for the next Tick."""
    rows = state.scan(Table.PRINCIPALS, after=after or None, limit=PRINCIPALS_PER_TICK)
    most = DROPPED_PER_TICK
    for hashed, row in rows:
        _, dropped = _forget(state, hashed, decode_record(row, PrincipalRecord), now, most=most)
        after, most = hashed, most - dropped
        if most == 0:
            return after
    return after if len(rows) == PRINCIPALS_PER_TICK else b""


def has_expired(state: StateReader, after: bytes, now: RunningTime) -> bool:
    """Whether `forget_some` would find a request that has expired."""
    for hashed, row in state.scan(Table.PRINCIPALS, after=after or None, limit=PRINCIPALS_PER_TICK):
        oldest = request_order_row(hashed, decode_record(row, PrincipalRecord).first)
        order = load(state, Table.REQUEST_ORDER, oldest, RequestOrderRecord)
        if order is not None and order.expires <= now:
            return True
    return False


def _forget(
    state: StateWriter, hashed: bytes, remembered: PrincipalRecord, now: RunningTime, *, most: int
) -> tuple[PrincipalRecord, int]:
    """Drops up to `most` old requests, oldest first. Returns the updated record and the number dropped."""
    first = remembered.first
    while first < remembered.next and first - remembered.first < most:
        row = request_order_row(hashed, first)
        order = load(state, Table.REQUEST_ORDER, row, RequestOrderRecord)
        if order is None:
            raise InvariantBroken(f"request {first} of {remembered} has no order row")
        early = remembered.next - first > REMEMBERED_FREELY
        if order.expires - (REMEMBERED_NS - REMEMBERED_LEAST_NS if early else 0) > now:
            break
        state.delete(Table.REQUEST_ORDER, row)
        _drop_request(state, request_row(hashed, order.request_id), sequence=first)
        first += 1
    left = PrincipalRecord(first, remembered.next)
    if left.first == left.next:
        state.delete(Table.PRINCIPALS, hashed)
    elif left != remembered:
        store(state, Table.PRINCIPALS, hashed, left)
    return left, first - remembered.first


def _drop_request(state: StateWriter, row: bytes, *, sequence: int) -> None:
    """Deletes a request's row, unless it belongs to a later request: an id may be used again after it has expired."""
    request = load(state, Table.REQUESTS, row, RequestRecord)
    require(request is None or request.sequence >= sequence, f"request {sequence} is older than its order row")
    if request is not None and request.sequence == sequence:
        state.delete(Table.REQUESTS, row)
