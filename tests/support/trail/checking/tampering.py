"""Tampers with an audit trail, and runs `keycluster audit verify` on it."""

from functools import cache
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.cli.main import main
from keycluster.node.kms.audit.digests.signing_key import DigestKey
from tests.support.trail.checking.small_trail import (
    SmallTrail,
    logs,
    records_in,
    write_records,
)


def verify(*arguments: object, capsys: pytest.CaptureFixture[str]) -> tuple[int, list[str]]:
    status = main(["audit", "verify", *map(str, arguments)])
    return status, capsys.readouterr().out.splitlines()


@cache
def own_key() -> DigestKey:
    """Returns a new digest key, for an attacker without access to a node."""
    key = rsa.generate_private_key(65537, 2048)
    return DigestKey(key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()))


def change_record(folder: Path, trail: SmallTrail) -> None:
    path = logs(folder)[2]
    first, second = records_in(path)
    write_records(path, [{**first, "sourceIPAddress": "198.51.100.1"}, second])
