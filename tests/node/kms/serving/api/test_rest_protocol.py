"""The parser of IAM Roles Anywhere's requests, and the verification of the certificates in them, on any input."""

import json
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, SerializationException
from keycluster.cluster.wire.strict import StrictDecoder
from keycluster.node.kms.serving.api import rest_protocol
from keycluster.node.kms.serving.api.sigv4 import SignedRequest, Verifier
from keycluster.node.kms.serving.certificates.chains import Untrusted, check_holder, reading, verify_chain
from keycluster.node.kms.serving.certificates.names import login_certificate, principal_tags
from keycluster.node.kms.serving.registry import request_type
from tests.support.certificate_authority import new_ca

NOW = 1_800_000_000 * 10**9
ROOT = new_ca()
MACHINE = ROOT.issue("CN=Issuing", is_ca=True).issue("CN=db1", x509.SubjectAlternativeName([x509.DNSName("db1.test")]))
VERIFIER = Verifier("home", decoy=b"", service=rest_protocol.SERVICE)
MEMBERS = {"trustAnchorArn": "anchor", "profileArn": "profile", "roleArn": "role"}
HEADERS, BODY = MACHINE.http_request("https://kms.test", "home", MEMBERS)
PARTS = {"query": b"", "body": BODY, **{name: value.encode() for name, value in HEADERS.items()}}
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()),
    lambda inner: (
        st.lists(inner) | st.dictionaries(st.sampled_from(["name", "Name", "tags", "source", "key", ""]), inner)
    ),
    max_leaves=6,
)


def verified(parts):
    """Returns the request, if the parts pass all that comes before the anchor's account is consulted."""
    headers = {name.encode(): value for name, value in parts.items() if name not in ("query", "body")}
    received = SignedRequest(b"POST", b"/sessions", parts["query"], headers, parts["body"])
    request = rest_protocol.decode_session_request(rest_protocol.read_session_request(received, VERIFIER)[1])
    proof = request.certificate_proof
    with reading("The certificate"):
        check_holder(x509.load_der_x509_certificate(proof.certificate), proof.string_to_sign, proof.signature, NOW)
    return request


@st.composite
def edited(draw, content):
    start = draw(st.integers(0, len(content)))
    new = draw(st.binary(max_size=3) | st.sampled_from([b",", b"/", b";", b"=", b"%", b" ", b"A", b"0"]))
    return content[:start] + new + content[start + draw(st.integers(0, 3)) :]


@given(st.data())
def test_a_changed_login_is_refused_or_means_the_same(data):
    name = data.draw(st.sampled_from(sorted(PARTS)))
    with suppress(KmsError):
        request, original = verified(PARTS | {name: data.draw(edited(PARTS[name]))}), verified(PARTS)
        assert request.certificate_proof.string_to_sign == original.certificate_proof.string_to_sign
        assert (request.role_arn, request.profile_arn, request.trust_anchor_arn) == ("role", "profile", "anchor")


@given(edited(MACHINE.certificate.public_bytes(Encoding.DER)))
def test_a_changed_certificate_is_refused_or_says_the_same(der):
    with suppress(KmsError, Untrusted), reading("The certificate"):
        certificate = x509.load_der_x509_certificate(der)
        login_certificate(certificate, "anchor", principal_tags(certificate))
        verify_chain(certificate, MACHINE.intermediates, ROOT.pem, NOW)
        assert certificate.tbs_certificate_bytes == MACHINE.certificate.tbs_certificate_bytes


@given(
    st.sampled_from(rest_protocol.METHODS),
    st.lists(
        st.sampled_from([b"trustanchor", b"profiles", b"crl", b"crls", b"TagResource", b"enable", b"1"]), max_size=3
    ),
    st.binary(max_size=20) | st.sampled_from([b"pageSize=2", b"pageSize=x", b"name=a&name=b", b"crlId=2"]),
    st.binary(max_size=20) | JSON.map(lambda value: json.dumps(value).encode()),
)
def test_any_other_request_is_decoded_or_gets_an_error(method, path, query, body):
    with suppress(KmsError):
        name, content = rest_protocol.read_request(SignedRequest(method, b"/" + b"/".join(path), query, {}, body))
        assert OPERATIONS[name].service is Service.ROLES_ANYWHERE
        assert isinstance(StrictDecoder(kind := request_type(OPERATIONS[name])).from_json(content), kind)


def test_a_proof_in_the_body_never_replaces_the_headers():
    forged = {"certificate": "AA==", "signedAt": 0, "signature": "AA==", "stringToSign": "AA=="}
    with pytest.raises(AccessDeniedException, match="isn't signed"):
        verified(PARTS | {"body": json.dumps(MEMBERS | {"certificateProof": forged}).encode()})


def test_a_member_has_one_value():
    with pytest.raises(SerializationException, match="twice"):
        verified(PARTS | {"query": b"roleArn=other"})
