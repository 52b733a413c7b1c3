"""Contract 6 from the outside: each answer that a client received is on record, and so is each change that it knows of.

How an answer finds its record:

- AWS API: by the answer's id, the header `x-amzn-RequestId`, which the record has as `requestID`.
- Native API, changes: by the request id that the client chose.
- Native API, other calls: they have no id that both sides know. So they are counted, those that succeeded by operation
  and key, those that were refused by operation and error. There must be as many records as answers, or more: a client
  asks again if an answer was lost. So the record of a lost answer can hide that another one is missing.

A client may also learn of a change whose answer was lost: a key that it is shown has been created. The record of that,
or a row in the region's journal, names the key.

Left out are answers that need no record of their own. A node that can't serve says so, and the client asks again.
Refusals of unknown callers, and those for asking too much, are recorded together, once a minute.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from keycluster.cluster.schema.operations import OPERATIONS, Plane
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, ThrottlingException
from keycluster.cluster.wire.operations import Shape
from keycluster.node.audit.trail import ACCESS_DENIED
from keycluster.simulations.checkers.history import History
from keycluster.simulations.runs import Failure
from keycluster.simulations.torture.records import Record
from keycluster.simulations.workload.aws_api_client import BEFORE_THE_LOG
from keycluster.simulations.workload.aws_http import Response

CHECKER: Final = "audit"
SHOWN_MAX: Final = 10
TOGETHER: Final = frozenset({*BEFORE_THE_LOG, ThrottlingException.code})
"""Errors of which each has no record of its own."""
CREATED: Final = "CreateKey"

_Kind = tuple[str, str, str]
"""Operation, key and error of a call without an id."""


class Answers:
    """What the clients of one run received. An answer with an id takes about 150 bytes, others take none."""

    def __init__(self) -> None:
        self.count = 0
        """All that must be on record."""
        self._by_id: dict[bytes, str] = {}
        """The operations."""
        self._by_kind = Counter[_Kind]()

    def hear_aws(self, operation: str, response: Response) -> None:
        """An answer of the AWS API has arrived."""
        if response.status == 200 or (response.status < 500 and response.error()[0] not in TOGETHER):
            self._expect(operation, bytes.fromhex(response.headers["x-amzn-requestid"].replace("-", "")))

    def hear_native(self, operation: str, answer: Shape | KmsError, request_id: bytes | None) -> None:
        """An answer of the native API has arrived. `request_id`: of a change."""
        if isinstance(answer, KmsError):
            if not answer.retryable and answer.code not in TOGETHER:
                self._count((operation, "", answer.code))
        elif request_id is not None:
            self._expect(operation, request_id)
        else:
            self._count((operation, _used(operation, getattr(answer, "key_id", "")), ""))

    def _expect(self, operation: str, request_id: bytes) -> None:
        self.count += 1
        self._by_id[request_id] = operation

    def _count(self, kind: _Kind) -> None:
        self.count += 1
        self._by_kind[kind] += 1

    def check(
        self, records: Iterable[Record], journal: Iterable[bytes], *, shown_keys: Iterable[str]
    ) -> Iterator[Failure]:
        """Finds answers and changes without a record. `shown_keys`: the ids of keys that clients have seen in lists and
        that were created in this run."""
        unrecorded, uncounted, uncreated = dict(self._by_id), Counter(self._by_kind), set(shown_keys)
        for record in records:
            request_id = (record.request_id or "").replace("-", "")
            if request_id:
                unrecorded.pop(bytes.fromhex(request_id), None)
            error = AccessDeniedException.code if record.error_code == ACCESS_DENIED else record.error_code
            kind = record.event_name, "" if error else _used(record.event_name, record.key), error
            if kind in uncounted:
                uncounted[kind] -= 1
            if record.event_name == CREATED and not error:
                uncreated.discard(record.key.rpartition("/")[2])
        for change in journal if uncreated else ():
            uncreated = {key for key in uncreated if key.encode() not in change}
        found = [f"{name} was answered without a record: {number.hex()}" for number, name in unrecorded.items()]
        for kind, count in (+uncounted).items():
            found.append(f"{' '.join(filter(None, kind))} was answered without a record, times {count}")
        found += [f"a key is there, and no record tells of its creation: {key}" for key in sorted(uncreated)]
        for message in islice(found, SHOWN_MAX):
            yield Failure(CHECKER, message)
        if len(found) > SHOWN_MAX:
            yield Failure(CHECKER, f"and {len(found) - SHOWN_MAX} more")


def _used(operation: str, key: str) -> str:
    """The id of a key that was used. Records of other operations name keys as their callers did."""
    known = OPERATIONS.get(operation)
    return key.rpartition("/")[2] if known is not None and known.plane is Plane.DATA else ""


def shown_keys(history: History) -> set[str]:
    """The ids of all keys that clients have seen in lists."""
    lists = (call.value["Keys"] for call in history.calls if call.operation == "ListKeys" and call.is_ok)
    return {key["KeyId"] for keys in lists for key in keys}
