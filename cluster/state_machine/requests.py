"""Makes writes idempotent: stores their outcomes, so that a retry gets the first outcome (security.md, 7).

A request is retried when its response was lost, either by the client or by a node that forwards a pending command
again. A retry has the same principal and request id. Reusing an id with different parameters is an error.

Request ids aren't secret, since audit records show them, and a principal's credentials may have different permissions.
So an outcome goes only to the credential that sent the request. Its other credentials get an error, not a second write.

Rejections are stored like successes. Otherwise this could happen: a forwarded command is delayed, its retry is
rejected, the client sees the error and fixes the cause, and then the delayed copy arrives and is executed, although the
client was told that it had failed. Errors that are `retryable` are not stored, because a retry must be able to succeed.

The limits are per principal. They are measured in running time, which is independent of wall clocks and stands still
while there is no leader (state_machine/region/clock.py):

- Each outcome is kept for `REMEMBERED_NS`, 10 minutes.
- Beyond `REMEMBERED_FREELY` outcomes, those older than `REMEMBERED_LEAST_NS` are dropped early. That is 3 minutes,
  because AWS's SDKs wait a minute for a response before they retry.
- At `REMEMBERED_MAX`, new requests are throttled, so that no younger outcome has to be dropped. From version 3 on,
  operators are exempt: an operator's principal is its account's root, whose limit a stolen root key could use up.

Each request drops a few old outcomes of its own principal, and each Tick drops a few of the next principals in turn, so
that no single entry is slow to apply.

A request whose outcome was dropped must not be executed again. Each caller's command therefore has a timestamp,
`Command.asked`: the running time of the newest entry that the node had applied when it received the request. `apply`
rejects a command more than `AGE_NS_MAX` after that time, unless it is a retry whose outcome is still stored.

This is sufficient. Suppose that a request is executed at running time C, and its outcome is dropped at C +
`REMEMBERED_LEAST_NS` or later. A copy that arrives after that and is not too old has a timestamp of at least C +
`REMEMBERED_LEAST_NS` - `AGE_NS_MAX`. So the node that received it had applied the original request before the caller
sent this copy. The argument relies only on the order of the log, not on any node's clock. A write can be executed twice
only if its caller repeats it minutes after it was executed.
"""

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken, require
from keycluster.cluster.schema.commands import (
    NO_REQUEST_ID,
    Caller,
    Command,
    CommandMalformed,
    Outcome,
    decode_outcome,
    encode_outcome,
)
from keycluster.cluster.schema.records import StateReader, StateWriter, Table, decode_record, load, store
from keycluster.cluster.schema.requests import (
    PrincipalRecord,
    RequestOrderRecord,
    RequestRecord,
    principal_row,
    request_order_row,
    request_row,
)
from keycluster.cluster.types import SECOND, RunningTime
from keycluster.cluster.versions import FIRST
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    IdempotentParameterMismatchException,
    RequestAlreadyExecutedException,
    ThrottlingException,
)

REMEMBERED_NS = 600 * SECOND
REMEMBERED_LEAST_NS = 180 * SECOND
AGE_NS_MAX = 30 * SECOND
"""The maximum age of a command. It must be well below `REMEMBERED_LEAST_NS`: see above.

It is twice the lag that `Command.asked` may have when it is set (`AHEAD_NS_MAX` in cluster_time.py), and far more than
the few seconds for which a node holds a command while there is no leader.
"""
AGED_TEXT = (
    "This copy of the request was under way for too long and was not carried out; an earlier one may have been. "
    "It may be repeated."
)
OTHER_CREDENTIAL_TEXT = (
    "A request with this id was already executed or rejected. Only the credential that sent it can get its response."
)
REMEMBERED_FREELY = 10_000
REMEMBERED_MAX = 400_000
DROPPED_PER_REQUEST = 3  # More than the one that is added, so that the number of stored outcomes can fall.
DROPPED_PER_TICK = 128
PRINCIPALS_PER_TICK = 16


def is_remembered(command: Command) -> bool:
    """Whether the command's outcome is stored for retries.

    Internal commands don't need that: they specify the state that they expect, and do nothing in any other.
    """
    return not command.caller.is_region and command.request_id != NO_REQUEST_ID


def check_age(command: Command, now: RunningTime) -> None:
    """Rejects a caller's command that was in flight for too long, or whose timestamp is in the future.

    Raises DependencyTimeoutException, which means that the write may have happened: another copy of the command may
    have been executed, and its outcome dropped since.
    """
    if not 0 <= now - command.asked <= AGE_NS_MAX:
        raise DependencyTimeoutException(AGED_TEXT)


def recall(state: StateWriter, command: Command, now: RunningTime, version: int) -> Outcome | None:
    """Returns the stored outcome if `command` is a retry, or None if it is new.

    Raises RequestAlreadyExecutedException if another credential sent the first attempt, and otherwise
    IdempotentParameterMismatchException if that had different parameters.
    """
    request = _first_attempt(state, command, now, version)
    if request is None:
        return None
    try:
        outcome = decode_outcome(request.outcome)
    except CommandMalformed:
        raise InvariantBroken("a remembered outcome doesn't decode") from None
    if version >= features.RETRY_CREDENTIALS.since and not _was_sent_by(command.caller, request, outcome):
        raise RequestAlreadyExecutedException(OTHER_CREDENTIAL_TEXT)
    if request.params_hash != command.params_hash:
        raise IdempotentParameterMismatchException("This request id was used before with other parameters")
    return outcome


def _first_attempt(state: StateReader, command: Command, now: RunningTime, version: int) -> RequestRecord | None:
    """Also looks in the scope of older versions, because a retry may span the region's upgrade."""
    for scope in dict.fromkeys(map(command.caller.request_scope, (version, FIRST))):
        request = load(state, Table.REQUESTS, request_row(principal_row(scope), command.request_id), RequestRecord)
        if request is not None and request.expires > now:
            return request
    return None


def _was_sent_by(caller: Caller, request: RequestRecord, outcome: Outcome) -> bool:
    if request.credential and caller.credential:
        return request.credential == caller.credential
    # One of the attempts is from before version 4, when only a success recorded its access key.
    return outcome.receipt is None or outcome.receipt.access_key_id == caller.access_key_id


def make_room(state: StateWriter, principal: str, now: RunningTime, *, is_exempt: bool = False) -> PrincipalRecord:
    """Drops a few old outcomes of `principal`, and returns the principal's updated record for `remember`.

    Raises ThrottlingException if `REMEMBERED_MAX` outcomes remain, unless the caller `is_exempt`.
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
    state: StateWriter,
    command: Command,
    outcome: Outcome,
    now: RunningTime,
    remembered: PrincipalRecord,
    *,
    version: int,
) -> None:
    """Stores the outcome of `command`. `remembered` is the record that `make_room` returned."""
    hashed = principal_row(command.caller.request_scope(version))
    credential = command.caller.credential if version >= features.RETRY_CREDENTIALS.since else ""
    sequence, expires = remembered.next, RunningTime(now + REMEMBERED_NS)
    request = RequestRecord(command.params_hash, encode_outcome(outcome), expires, sequence, credential)
    store(state, Table.REQUESTS, request_row(hashed, command.request_id), request)
    order = RequestOrderRecord(command.request_id, expires)
    store(state, Table.REQUEST_ORDER, request_order_row(hashed, sequence), order)
    store(state, Table.PRINCIPALS, hashed, PrincipalRecord(remembered.first, sequence + 1))


def forget_some(state: StateWriter, after: bytes, now: RunningTime) -> bytes:
    """Drops some old stored outcomes of the principals after the cursor `after`. Returns the next Tick's cursor."""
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
