"""Each type of object has the attributes that KMIP 1.4 requires for it. PyKMIP's own table of rules says which."""

from hashlib import sha256
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from kmip.core import enums
from kmip.core.messages.contents import ProtocolVersion
from kmip.pie import objects
from kmip.services.server.policy import AttributePolicy

from keycluster.node.hsm.kmip.spec import ObjectType, Operation, Tag
from keycluster.node.hsm.kmip.ttlv import boolean, enumeration, octets, structure, text
from tests.support.node.hsm.kmip.kmip_cluster import (
    RawClient,
    answers,
    attribute,
    call,
    in_thread,
    kmip_cluster,
    request,
)
from tests.support.node.hsm.kmip.pykmip_client import client, values

RULES = AttributePolicy(ProtocolVersion(1, 4))._attribute_rule_sets
Algorithm, Format = enums.CryptographicAlgorithm, enums.KeyFormatType


def register_each_type(files, port: int, der: bytes) -> None:
    with client(files, port, enums.KMIPVersion.KMIP_1_4) as kmip:
        for kept in (
            objects.SymmetricKey(Algorithm.AES, 128, bytes(16)),
            objects.PublicKey(Algorithm.RSA, 1024, b"public", Format.PKCS_1),
            objects.PrivateKey(Algorithm.RSA, 1024, b"private", Format.PKCS_8),
            objects.SecretData(b"secret", enums.SecretDataType.PASSWORD),
            objects.OpaqueObject(b"opaque", enums.OpaqueDataType.NONE),
            objects.X509Certificate(der),
        ):
            uid = kmip.register(kept)
            required = {
                name
                for name, rule in RULES.items()
                if rule.always_has_value and kept.object_type in rule.applies_to_object_types
            }
            assert required - set(kmip.get_attribute_list(uid)) == set(), kept.object_type
            # PyKMIP can't parse a certificate's subject and issuer.
            asked = ["Digest", "Certificate Length"] if isinstance(kept, objects.X509Certificate) else None
            found = {each.attribute_name.value: each for each in kmip.get_attributes(uid, asked)[1]}
            assert found["Digest"].attribute_value.digest_value.value == sha256(kept.value).digest()
        names = ["Certificate Type", "Certificate Length", "Cryptographic Algorithm", "Cryptographic Length"]
        expected = [enums.CertificateType.X_509, len(der), Algorithm.EC, 256]
        assert list(values(kmip.get_attributes(uid, names)[1]).values()) == expected
        assert kmip.locate(attributes=[found["Certificate Length"]]) == [uid]


def register(kind: ObjectType, item, *attributes):
    return Operation.REGISTER, [
        enumeration(Tag.OBJECT_TYPE, kind),
        structure(Tag.TEMPLATE_ATTRIBUTE, *attributes),
        item,
    ]


@pytest.mark.slow
async def test_required_attributes(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path) as cluster:
        der, node = cluster.hsm.tenant_ca, cluster.hsm.running[0]
        await in_thread(register_each_type, cluster.certify("kmip/db"), cluster.port(0), der)

        async def shown(uid, *names: str) -> list:
            asked = [uid, *(text(Tag.ATTRIBUTE_NAME, name) for name in names)]
            return [each.value[-1].value for each in (await call(node, Operation.GET_ATTRIBUTES, asked)).payload[1:]]

        [uid] = (await call(node, Operation.LOCATE, [attribute("Certificate Type", enumeration(0, 1))])).payload
        (issuer, serial), algorithm = await shown(uid, "X.509 Certificate Identifier", "Digital Signature Algorithm")
        certificate = x509.load_der_x509_certificate(der)
        assert (issuer.value, int.from_bytes(serial.value)) == (
            certificate.issuer.public_bytes(),
            certificate.serial_number,
        )
        assert algorithm == enums.DigitalSignatureAlgorithm.ECDSA_WITH_SHA256.value

        # A key block may omit values that follow from the key itself.
        key = ec.generate_private_key(ec.SECP384R1()).private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        value = structure(Tag.KEY_VALUE, octets(Tag.KEY_MATERIAL, key))
        block = structure(Tag.KEY_BLOCK, enumeration(Tag.KEY_FORMAT_TYPE, Format.PKCS_8.value), value)
        [uid] = (await call(node, *register(ObjectType.PRIVATE_KEY, structure(Tag.PRIVATE_KEY, block)))).payload
        names = "Cryptographic Algorithm", "Cryptographic Length", "Cryptographic Usage Mask"
        assert await shown(uid, *names) == [Algorithm.EC.value, 384, 0]

        junk = structure(Tag.CERTIFICATE, enumeration(Tag.CERTIFICATE_TYPE, 1), octets(Tag.CERTIFICATE_VALUE, b"junk"))
        [uid] = (await call(node, *register(ObjectType.CERTIFICATE, junk))).payload
        assert await shown(uid, "Certificate Length", "X.509 Certificate Subject") == [4]

        secret = structure(Tag.SECRET_DATA, enumeration(Tag.SECRET_DATA_TYPE, 1), block)
        sensitive = attribute("Sensitive", boolean(0, True))
        [uid] = (await call(node, *register(ObjectType.SECRET_DATA, secret, sensitive))).payload
        assert await shown(uid, "Digest") == []  # It would confirm a guess.


@pytest.mark.slow
async def test_a_request_that_permits_an_asynchronous_response_is_served(tmp_path: Path) -> None:
    def locate(files, port: int):
        with RawClient(files, port) as raw:
            return answers(raw.ask(request((Operation.LOCATE, ()), header=[boolean(Tag.ASYNCHRONOUS_INDICATOR, True)])))

    async with kmip_cluster(tmp_path, azs=("a",)) as cluster:
        assert await in_thread(locate, cluster.certify("kmip/db"), cluster.port(0)) == [(None, ())]
