"""The helper process that sums a part of a state's rows (`row_sums.py`). It imports little, to start quickly."""

import os
import sys
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.store.authentication import SET_MODULUS_MASK, StateAuthentication, StateKeys
from keycluster.cluster.store.database import connect_read_only
from keycluster.cluster.store.verification import verified_terms
from keycluster.node.common.system.hardening import harden

SUM_BYTES: Final = 32

_Question = tuple[bytes, int, tuple[bytes, bytes, bytes, bytes], int, int]


def question(path: Path, keys: StateKeys, *, skip: int, count: int) -> bytes:
    secrets = keys.row_mac, keys.set_hash, keys.sum_seal, keys.log_mac
    return msgspec.msgpack.encode((bytes(path), keys.generation, secrets, skip, count))


def answer(asked: bytes) -> bytes:
    name, generation, secrets, skip, count = msgspec.msgpack.decode(asked, type=_Question)
    path, authentication = Path(os.fsdecode(name)), StateAuthentication(StateKeys(generation, *secrets))
    with closing(connect_read_only(path)) as connection:
        total = sum(verified_terms(connection, path, authentication, skip=skip, count=count))
    return (total & SET_MODULUS_MASK).to_bytes(SUM_BYTES)


if __name__ == "__main__":
    harden()
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
