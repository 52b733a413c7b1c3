"""`CertificateLogin` reads a machine's files as people have them, and shows none of their secrets."""

import base64
import json
import traceback
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat

from keycluster import CertificateLogin, errors, read_endpoints
from keycluster.client.calls import Calls
from keycluster.client.credentials import FetchContext, as_first_read
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire import sts
from keycluster.node.kms.serving.certificates.chains import check_holder, cluster_time
from tests.support.certificate_authority import LONG_AGO, new_ca

ROOT = new_ca()
UPPER = ROOT.issue("CN=Upper", is_ca=True)
ISSUING = UPPER.issue("CN=Issuing", is_ca=True)
MACHINE, RENEWED = ISSUING.issue(), ISSUING.issue()
ARNS = {"trust_anchor_arn": "anchor", "profile_arn": "profile"}


def der(holder):
    return holder.certificate.public_bytes(Encoding.DER)


def key_file(key, encoding=Encoding.PEM, form=PrivateFormat.PKCS8, encryption=None):
    return key.private_bytes(encoding, form, encryption or NoEncryption())


class Region(Calls):
    """Keeps the last request, and grants a session of 900 s unless it has an error to raise."""

    error = None

    async def _call(self, operation, request, _timeout):
        self.request = request
        if self.error:
            raise self.error
        key = sts.Credentials(access_key_id="ASIA1", secret_access_key="s", session_token="t", expiration=0)
        return SimpleNamespace(credentials=key, seconds=900)


def login_with(folder, **files):
    for name, content in files.items():
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    others = {f"{name}_file": folder / name for name in files if name != "certificate"}
    return CertificateLogin("role", folder / "certificate", **ARNS, **others)


async def fetch(login, region):
    return await login.fetch(FetchContext(lambda _: region, str, unix_seconds=lambda: 1234.5))


CHAIN = MACHINE.pem + ISSUING.pem + UPPER.pem
NAMESAKE = UPPER.issue("CN=Issuing", is_ca=True)
LAYOUTS = {
    "one file": {"certificate": MACHINE.key_pem + CHAIN},
    "with the root, reversed": {"certificate": ROOT.pem + UPPER.pem + ISSUING.pem + MACHINE.pem + MACHINE.key_pem},
    "Windows": {
        "certificate": f"Bag Attributes: \xe9\n{CHAIN}".replace("\n", "\r\n").encode("cp1252"),
        "private_key": MACHINE.key_pem.replace("\n", "\r\n").encode("utf-16"),
    },
    "DER and a bundle": {
        "certificate": der(MACHINE),
        "private_key": key_file(MACHINE.key, Encoding.DER),
        "intermediates": "".join(one.pem for one in (NAMESAKE, new_ca(), ROOT, UPPER, ISSUING, ISSUING)),
    },
    "openssl ecparam": {
        "certificate": CHAIN,
        "private_key": b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
        + key_file(MACHINE.key, form=PrivateFormat.TraditionalOpenSSL),
    },
}


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_only_the_certificate_and_its_intermediates_are_sent(layout, tmp_path):
    fetched = await fetch(login_with(tmp_path, **LAYOUTS[layout]), region := Region())
    proof = region.request.certificate_proof
    assert (proof.certificate, *proof.intermediates) == (der(MACHINE), der(ISSUING), der(UPPER))
    assert (proof.signed_at, fetched.renew_after) == (1234, 600)


async def test_an_rsa_key_signs(tmp_path):
    holder = ROOT.issue(key=rsa.generate_private_key(65537, 2048))
    await fetch(login_with(tmp_path, certificate=holder.pem + holder.key_pem), region := Region())
    message, signature = wire.signed_message(region.request, der(holder), 1234), region.request.certificate_proof
    check_holder(holder.certificate, message, signature.signature, cluster_time(LONG_AGO))


async def test_a_login_waits_for_the_second_file_of_a_renewal(tmp_path, nursery):
    login, region = login_with(tmp_path, certificate=RENEWED.pem, private_key=MACHINE.key_pem), Region()

    async def finish_renewal():
        await trio.sleep(0.2)
        await trio.Path(tmp_path / "private_key").write_text(RENEWED.key_pem)

    nursery.start_soon(finish_renewal)
    await fetch(login, region)
    assert region.request.certificate_proof.certificate == der(RENEWED)


def shown_by(error):
    """Returns all that a logger of local variables would show, outside this module."""
    texts = []
    while error is not None:
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code.co_filename != __file__]
        texts += [repr(error), *(repr(dict(frame.f_locals)) for frame in frames)]
        error = error.__cause__ or error.__context__
    return " ".join(texts)


LOCKED = partial(key_file, MACHINE.key, encryption=BestAvailableEncryption(b"password"))
FAULTS = [
    ("is encrypted", MACHINE.pem, LOCKED()),
    ("is encrypted", MACHINE.pem, LOCKED(Encoding.DER)),
    ("is encrypted", MACHINE.pem, LOCKED(form=PrivateFormat.TraditionalOpenSSL)),
    ("must be RSA", MACHINE.pem, key_file(ed25519.Ed25519PrivateKey.generate())),
    ("belongs to the private key", RENEWED.pem, MACHINE.key_pem),
    ("no readable private key", MACHINE.pem, MACHINE.key_pem[:-40]),
    ("no readable private key", MACHINE.pem, ""),
    ("no readable certificate", MACHINE.key_pem, MACHINE.pem),
    ("no readable certificate", MACHINE.key_pem + MACHINE.pem[:200], MACHINE.key_pem),
]


@pytest.mark.parametrize(("message", "certificate", "key"), FAULTS, ids=range(len(FAULTS)))
async def test_an_unusable_file_is_explained(message, certificate, key, tmp_path, monkeypatch):
    monkeypatch.setattr("keycluster.client.credentials.REREAD_PAUSES_S", (0,))
    with pytest.raises(errors.CredentialsUnavailable, match=message) as raised:
        await fetch(login_with(tmp_path, certificate=certificate, private_key=key), Region())
    assert str(tmp_path) in str(raised.value)
    assert MACHINE.key_pem.splitlines()[1] not in shown_by(raised.value)


async def test_a_refusal_shows_no_signature(tmp_path):
    region = Region()
    region.error = errors.AccessDeniedException("The trust anchor is disabled")
    with pytest.raises(errors.CredentialsUnavailable, match="anchor is disabled") as raised:
        await fetch(login_with(tmp_path, **LAYOUTS["one file"]), region)
    signature, shown = region.request.certificate_proof.signature, shown_by(raised.value)
    assert repr(signature)[2:-1] not in shown
    assert base64.b64encode(signature).decode() not in shown


def test_an_endpoints_file_has_a_certificate_or_other_credentials(tmp_path):
    section = {"role_arn": "role", "certificate_file": "tls/a.pem", **ARNS}
    content = {"regions": {"r": {"nodes": []}}, "ca_file": "ca.pem", "certificate": section, "duration_seconds": 900}
    (file := tmp_path / "endpoints.json").write_text(json.dumps(content))
    expected = CertificateLogin("role", tmp_path / "tls/a.pem", **ARNS, duration_seconds=900)
    assert as_first_read(read_endpoints(file).credentials) == expected
    for other in ("role_arn", "access_key_id", "operator_scope"):
        file.write_text(json.dumps(content | {other: "x"}))
        with pytest.raises(ValueError, match="exclude each other"):
            read_endpoints(file)
