"""The operator's certificate is replaced only by a usable one."""

import os
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

from keycluster.node.common.settings.listeners import CertificatePaths
from keycluster.node.common.system.certificate_files import CertificateFiles
from keycluster.node.common.system.environment import RealClock
from tests.support.node.common.system.operator_certificates import CompanyCa

DAY_S = 86_400


class MovedClock(RealClock):
    days = 0

    def wall(self) -> int:
        return time.time_ns() + self.days * DAY_S * 10**9


@pytest.fixture
def ca(tmp_path) -> CompanyCa:
    return CompanyCa(tmp_path)


def with_old_key(ca: CompanyCa, key=None) -> None:
    old = ca.paths.private_key.read_bytes()
    ca.renew(key=key)
    ca.paths.private_key.write_bytes(old)


def with_passphrase(ca: CompanyCa) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    ca.paths.private_key.write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x"))
    )


def as_pipe(ca: CompanyCa) -> None:
    ca.paths.private_key.unlink()
    os.mkfifo(ca.paths.private_key)


FAULTS = {
    "expired": (lambda ca: ca.renew(days=(-9, -1)), "expired at"),
    "early": (lambda ca: ca.renew(days=(1, 9)), "not valid before"),
    "mismatched": (with_old_key, "privkey.pem is not the key of the first certificate"),
    "other key type": (lambda ca: with_old_key(ca, ed25519.Ed25519PrivateKey.generate()), "is not the key of"),
    "weak": (lambda ca: ca.renew(key=rsa.generate_private_key(65537, 1024)), "EE_KEY_TOO_SMALL"),
    "encrypted": (with_passphrase, "privkey.pem is encrypted"),
    "half a key": (lambda ca: os.truncate(ca.paths.private_key, 100), "privkey.pem is incomplete"),
    "empty": (lambda ca: os.truncate(ca.paths.certificate, 0), "fullchain.pem is incomplete"),
    "missing": (lambda ca: ca.paths.certificate.unlink(), "fullchain.pem: No such file"),
    "huge": (lambda ca: os.truncate(ca.paths.certificate, 1 << 20), "longer than"),
    "pipe": (as_pipe, "not a regular file"),
}


@pytest.mark.parametrize("fault", FAULTS)
async def test_the_old_certificate_stays_until_the_files_are_fixed(ca: CompanyCa, fault: str) -> None:
    old = ca.renew()
    files = CertificateFiles(ca.paths, RealClock())
    spoil, cause = FAULTS[fault]
    spoil(ca)
    await files.reload()
    assert (files.identity().certificate, files.is_missing) == (old, False)
    assert cause in files.warning()
    assert CertificateFiles(ca.paths, RealClock()).is_missing
    ca.paths.private_key.unlink()
    new = ca.renew()
    await files.reload()
    assert (files.identity().certificate, len(files.identity().chain), files.warning()) == (new, 1, None)


@pytest.mark.slow
def test_a_chain_that_is_cut_off_within_a_certificate_is_not_used(ca: CompanyCa) -> None:
    ca.renew()
    whole = ca.paths.certificate.read_bytes()
    between = whole.index(b"-----BEGIN", 1)
    for size in set(range(len(whole) - 1)) - {between - 1, between}:
        ca.paths.certificate.write_bytes(whole[:size])
        assert "incomplete" in CertificateFiles(ca.paths, RealClock()).problem, size


async def test_unchanged_files_become_valid_and_expire(ca: CompanyCa) -> None:
    ca.renew(days=(1, 9))
    files = CertificateFiles(ca.paths, clock := MovedClock())
    assert (files.identity(), files.seconds_left()) == (None, None)
    clock.days = 2
    await files.reload()
    assert (round(files.seconds_left() / DAY_S), files.warning()) == (7, None)
    clock.days = 10
    await files.reload()
    assert files.seconds_left() < 0
    assert "expired at" in files.warning()


def test_one_file_may_hold_an_rsa_key_and_its_chain(ca: CompanyCa) -> None:
    issued = ca.renew(key=rsa.generate_private_key(65537, 2048))
    both = ca.paths.certificate
    both.write_bytes((both.read_bytes() + ca.paths.private_key.read_bytes()).replace(b"\n", b"\r\n"))
    assert CertificateFiles(CertificatePaths(both, both), RealClock()).identity().certificate == issued
