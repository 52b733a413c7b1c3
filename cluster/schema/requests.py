"""The rows that store the outcomes of writes, for retries."""

from functools import lru_cache
from hashlib import sha256
from typing import Annotated

from keycluster.cluster.schema.records import Record
from keycluster.cluster.types import RunningTime
from keycluster.cluster.versions import Since


class RequestRecord(Record, frozen=True):
    """The stored outcome of a request that was executed or rejected, which its retries get (requests.py)."""

    params_hash: bytes  # 32 bytes: SHA-256 of operation and parameters.
    outcome: bytes  # The Outcome, encoded.
    expires: RunningTime
    sequence: int  # Its sequence number in REQUEST_ORDER.
    credential: Annotated[str, Since(4)] = ""  # `Caller.credential`. No other credential gets the outcome.


class RequestOrderRecord(Record, frozen=True):
    request_id: bytes
    expires: RunningTime


class PrincipalRecord(Record, frozen=True):
    """The sequence numbers, `first` to `next` - 1, of the write outcomes that are stored for a principal's retries."""

    first: int  # The sequence number of the oldest stored outcome.
    next: int  # The sequence number for the next outcome.


@lru_cache(maxsize=256)
def principal_row(principal: str) -> bytes:
    """Hashes a principal to 16 bytes: its ARN may be long, and it is part of the row keys of three tables."""
    return sha256(principal.encode()).digest()[:16]


def request_row(principal: bytes, request_id: bytes) -> bytes:
    return principal + request_id


def request_order_row(principal: bytes, sequence: int) -> bytes:
    return principal + sequence.to_bytes(8, "big")
