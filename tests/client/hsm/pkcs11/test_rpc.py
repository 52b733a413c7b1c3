"""The decoder of p11-kit's requests, and the server's handling of frames."""

import io
import struct
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.client.hsm.pkcs11 import rpc
from keycluster.client.hsm.pkcs11.library import BLOCKING, Library
from keycluster.client.hsm.pkcs11.server import Server, TruncatedFrame
from keycluster.client.hsm.pkcs11.types import Pkcs11Error
from keycluster.cluster.wire.pkcs11 import CKA, CKM, CKR
from tests.support.client.pkcs11_application import encode_request, string

TEMPLATE = {CKA.CLASS: 3, CKA.TOKEN: True, CKA.LABEL: b"label"}
REQUESTS = [
    ("sign_init", [1, (CKM.ECDSA,), 2]),
    ("sign_init", [1, (CKM.RSA_PKCS_PSS, CKM.SHA256, 2, 32), 2]),
    ("decrypt_init", [1, (CKM.AES_GCM, b"nonce", 40, b"aad", 128), 2]),
    ("derive_key", [1, (CKM.ECDH1_DERIVE, 1, b"", b"point"), 2, TEMPLATE]),
    ("generate_key_pair", [1, (CKM.EC_KEY_PAIR_GEN,), TEMPLATE, {}]),
    ("sign", [1, b"data", 64]),
    ("sign", [1, b"data", None]),
]


def code_of(body, version=2):
    try:
        rpc.decode_request(body, version)
    except Pkcs11Error as error:
        return error.code
    return CKR.OK


def serve(content):
    """Returns the responses to these bytes. No request may need an HSM."""
    sent = []
    client = SimpleNamespace(log_out=lambda: None)
    Server(client, "token", send=sent.append, warn=lambda _: None).run(io.BytesIO(b"\2" + content))
    return sent[1:]


def frame(body):
    return rpc.HEADER.pack(7, 0, len(body)) + body


def test_every_call_has_a_method():
    names = {call.name for call in rpc.CALLS.values()}
    assert BLOCKING <= names <= set(dir(Library))


@pytest.mark.parametrize("version", [0, 1, 2])
def test_requests_decode_in_each_wire_format_and_only_when_complete(version):
    for name, arguments in REQUESTS:
        body = encode_request(name, arguments, version)
        call, decoded = rpc.decode_request(body, version)
        flat = [(each.number, *each.parameters) if isinstance(each, tuple) else each for each in decoded]
        assert (call.name, flat) == (name, arguments)
        assert {code_of(body[:size], version) for size in range(len(body))} == {CKR.DEVICE_ERROR}
        assert code_of(body + b"\0", version) is CKR.DEVICE_ERROR


@pytest.mark.parametrize("nested", [b"", struct.pack(">III", 1, CKA.LABEL, 0)])
def test_buffers_for_a_nested_template_decode_with_and_without_their_own_list(nested):
    head = encode_request("get_attribute_value", [1, 2, []])[:-4]
    body = head + struct.pack(">III", 2, CKA.WRAP_TEMPLATE, 24) + nested + struct.pack(">II", CKA.ID, 8)
    assert rpc.decode_request(body, 1)[1][2] == [(CKA.WRAP_TEMPLATE, 24), (CKA.ID, 8)]


def test_templates_are_limited_in_size_and_depth():
    head = encode_request("create_object", [1, {}])[:-4]
    assert code_of(head + b"\xff" * 4) is CKR.ARGUMENTS_BAD
    assert code_of(head + struct.pack(">IIBI", 1, CKA.WRAP_TEMPLATE, 1, 24) * 2_000) is CKR.ARGUMENTS_BAD


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.sampled_from(REQUESTS), st.integers(0, 2), st.integers(0, 120), st.integers(0, 8), st.binary(max_size=12))
def test_a_damaged_request_decodes_or_gets_an_error_code(request, version, start, removed, inserted):
    body = encode_request(*request, version)
    assert code_of(body[:start] + inserted + body[start + removed :], version) in CKR


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.sampled_from(list(rpc.CALLS.values())), st.integers(0, 255), st.binary(max_size=80))
def test_random_arguments_decode_or_get_an_error_code(call, version, values):
    assert code_of(struct.pack(">I", call.number) + string(call.request.encode()) + values, version) in CKR


def test_the_connection_survives_oversized_malformed_and_unknown_requests(monkeypatch):
    monkeypatch.setattr(rpc, "FRAME_BYTES_MAX", 100)
    bodies = [bytes(101), b"\0\0", struct.pack(">I", 99), encode_request("get_slot_list", [1, 1])]
    codes = [CKR.DEVICE_MEMORY, CKR.DEVICE_ERROR, CKR.FUNCTION_NOT_SUPPORTED]
    expected = [*(rpc.encode_error(7, code) for code in codes), rpc.encode_response(7, rpc.CALLS[4], [[0]])]
    assert serve(b"".join(map(frame, bodies))) == expected


@pytest.mark.parametrize("content", [frame(bytes(20))[:5], frame(bytes(20))[:-1], b"\xff" * 40])
def test_a_truncated_frame_ends_the_server(content):
    with pytest.raises(TruncatedFrame):
        serve(content)
