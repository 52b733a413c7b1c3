"""Key pairs and other keys in the tokens, through PyKMIP's client and through raw requests."""

import hashlib

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from kmip.core import enums
from kmip.core.factories.attributes import AttributeFactory
from kmip.pie.exceptions import KmipOperationFailure
from kmip.pie.objects import PrivateKey, PublicKey

from keycluster.cluster.wire.hsm import HsmCode
from keycluster.cluster.wire.hsm_applications import Attributes, DeleteObject
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism, Usage
from keycluster.cluster.wire.hsm_mechanisms import Operation as KeyOperation
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.objects import key_item, key_material
from keycluster.node.hsm.kmip.public_keys import load_private_key
from keycluster.node.hsm.kmip.spec import KeyFormat, KeyPairAlgorithm, Operation, ResultReason, SignatureAlgorithm, Tag
from keycluster.node.hsm.kmip.ttlv import boolean, enumeration, integer, octets, structure, text
from keycluster.node.hsm.token.interface import TokenFailed
from keycluster.officer.backup_client import fetch_backup
from tests.support.node.hsm.applications import code_of
from tests.support.node.hsm.custody import lose_and_restore, set_recovery_key
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, in_thread, kmip_cluster, name, named
from tests.support.node.hsm.kmip.pykmip_client import Algorithm, Mask, State, client, get, values
from tests.support.node.hsm.kmip.token_keys import create_key_pair, signature_algorithm, signing_cluster
from tests.support.node.hsm.token.tokens import KINDS_WITH_NIGHTLY_PKCS11

pytestmark = pytest.mark.slow

V1_4 = enums.KMIPVersion.KMIP_1_4
SHA256 = {"hashing_algorithm": enums.HashingAlgorithm.SHA_256}
PSS = {"cryptographic_algorithm": Algorithm.RSA, "padding_method": enums.PaddingMethod.PSS, **SHA256}
PKCS1 = {"digital_signature_algorithm": enums.DigitalSignatureAlgorithm.SHA256_WITH_RSA_ENCRYPTION}
ECDSA = {"digital_signature_algorithm": enums.DigitalSignatureAlgorithm.ECDSA_WITH_SHA256}
OAEP = {"padding_method": enums.PaddingMethod.OAEP, "hashing_algorithm": enums.HashingAlgorithm.SHA_1}
ES256 = signature_algorithm(SignatureAlgorithm.ECDSA_SHA256)
VALID, INVALID = enums.ValidityIndicator.VALID, enums.ValidityIndicator.INVALID
DER = serialization.Encoding.DER
# Each scheme with the arguments that `cryptography` needs to verify it.
RSA_SCHEMES = [
    (PSS, (padding.PSS(padding.MGF1(hashes.SHA256()), 32), hashes.SHA256())),
    (PKCS1, (padding.PKCS1v15(), hashes.SHA256())),
]
EC_SCHEMES = [(ECDSA, (ec.ECDSA(hashes.SHA256()),))]


def refused(reason):
    return pytest.raises(KmipOperationFailure, match=reason)


def located(kmip, value):
    return kmip.locate(attributes=[AttributeFactory().create_attribute(enums.AttributeType.NAME, value)])


def check_signatures(kmip, verifier, public, private, schemes):
    key = serialization.load_der_public_key(verifier.get(public).value)
    for parameters, arguments in schemes:
        signature = kmip.sign(b"message", private, parameters)
        key.verify(signature, b"message", *arguments)
        assert verifier.signature_verify(b"message", signature, public, parameters) is VALID
        assert verifier.signature_verify(b"forgery", signature, public, parameters) is INVALID
        assert verifier.signature_verify(b"message", signature[:-1], public, parameters) is INVALID


def check_oaep(kmip, public, private):
    ciphertext, _ = kmip.encrypt(b"secret", public, OAEP)
    assert kmip.decrypt(ciphertext, private, OAEP) == b"secret"
    with refused("CRYPTOGRAPHIC_FAILURE"):
        kmip.decrypt(bytes(1) + ciphertext[::-1][1:], private, OAEP)
    with refused("padding oracle"):
        kmip.decrypt(ciphertext, private, {"padding_method": enums.PaddingMethod.PKCS1v15})


def live_a_pairs_life(cluster, algorithm, bits, schemes):
    files = cluster.certify("kmip/ca")
    with client(files, cluster.port(0), V1_4) as kmip, client(files, cluster.port(1)) as other:
        masks = {"public_usage_mask": [Mask.VERIFY, Mask.ENCRYPT], "private_usage_mask": [Mask.SIGN, Mask.DECRYPT]}
        public, private = kmip.create_key_pair(algorithm, bits, public_name="pub", private_name="key", **masks)
        with refused("PERMISSION_DENIED"):  # It isn't active yet.
            kmip.sign(b"message", private, schemes[0][0])
        kmip.activate(private)
        kmip.activate(public)
        assert located(other, "key") == [private]
        check_signatures(other, kmip, public, private, schemes)
        if algorithm is Algorithm.RSA:
            check_oaep(other, public, private)
        with refused("NOT_EXTRACTABLE"):
            kmip.get(private)
        with refused("FEATURE_NOT_SUPPORTED"):
            kmip.sign(b"message", private, ECDSA if algorithm is Algorithm.RSA else PSS)
        with client(cluster.certify("kmip/stranger"), cluster.port(0)) as stranger, refused("ITEM_NOT_FOUND"):
            stranger.sign(b"message", private, schemes[0][0])
        kmip.revoke(enums.RevocationReasonCode.CESSATION_OF_OPERATION, private)
        with refused("PERMISSION_DENIED"):
            other.sign(b"message", private, schemes[0][0])
        other.destroy(private)
        assert values(kmip.get_attributes(private, ["State"])[1]) == {"State": State.DESTROYED}
        assert kmip.get(public).cryptographic_length == bits
        return private


@pytest.mark.parametrize("kind", KINDS_WITH_NIGHTLY_PKCS11)
async def test_a_key_pair_signs_at_both_members_until_it_is_destroyed(tmp_path, kind):
    async with signing_cluster(tmp_path, token_kind=kind) as (cluster, _):
        private = await in_thread(live_a_pairs_life, cluster, Algorithm.RSA, 2048, RSA_SCHEMES)
        for node in cluster.hsm.running.values():
            assert not await node.token.application_keys()
        log = [
            (each.client, each.subject, each.outcome) for each in await cluster.log(1) if each.operation == "KMIP Sign"
        ]
        assert log == [
            ("kmip/ca", f"{private} rsa-pss", ""),
            ("kmip/ca", f"{private} rsa-pkcs1", ""),
            ("kmip/ca", private, "PermissionDenied"),
        ]


async def test_an_ec_key_pair_gives_der_signatures(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, _):
        await in_thread(live_a_pairs_life, cluster, Algorithm.ECDSA, 521, EC_SCHEMES)


def use_registered_keys(files, port):
    with client(files, port) as kmip:
        for key, algorithm, schemes in (
            (rsa.generate_private_key(65537, 2048), Algorithm.RSA, RSA_SCHEMES),
            (ec.generate_private_key(ec.SECP256R1()), Algorithm.EC, EC_SCHEMES),
        ):
            pkcs8 = key.private_bytes(DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
            spki = key.public_key().public_bytes(DER, serialization.PublicFormat.SubjectPublicKeyInfo)
            formats, bits = enums.KeyFormatType, key.key_size
            private = PrivateKey(algorithm, bits, pkcs8, formats.PKCS_8, [Mask.SIGN, Mask.DECRYPT], f"{bits}")
            public = PublicKey(algorithm, bits, spki, formats.X_509, [Mask.VERIFY, Mask.ENCRYPT], f"{bits}.pub")
            public, private = kmip.register(public), kmip.register(private)
            kmip.activate(public)
            kmip.activate(private)
            check_signatures(kmip, kmip, public, private, schemes)
            if algorithm is Algorithm.RSA:
                check_oaep(kmip, public, private)
        with refused("enable-applications"):
            kmip.create_key_pair(Algorithm.EC, 256)


async def test_registered_keys_sign_without_application_keys_being_enabled(tmp_path):
    async with kmip_cluster(tmp_path) as cluster:
        await in_thread(use_registered_keys, cluster.certify("kmip/ca"), cluster.port(0))


def test_an_inconsistent_rsa_key_is_refused():
    key = rsa.generate_private_key(65537, 2048)
    der = key.private_bytes(DER, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    numbers = key.private_numbers()
    for number in (numbers.p, numbers.d, numbers.dmp1, numbers.iqmp):
        last = number.to_bytes(256, "big")[-16:]
        damaged = der.replace(last, last[:-1] + bytes([last[-1] ^ 1]))
        with pytest.raises(KmipRefusal, match="not a valid"):
            load_private_key(key_item(Tag.PRIVATE_KEY, KeyFormat.PKCS_1, damaged, algorithm=4, bits=2048))


async def test_only_a_shared_key_is_usable_and_only_while_it_is_shared(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, applications):
        alice, files, port = await applications.user("alice"), cluster.certify("kmip/web/1"), cluster.port(1)
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        uid = key.name.hex()
        assert await in_thread(get, files, port, uid) == "ITEM_NOT_FOUND"
        await alice.share(key.name, "kmip/web")

        def use():
            with client(files, port) as kmip:
                assert located(kmip, "crypto-user/alice/tls") == [uid]
                assert kmip.locate() == located(kmip, "tls") == []  # Nobody can plant a key in a client's searches.
                [public] = located(kmip, "crypto-user/alice/tls.pub")
                assert kmip.get(public).value == key.public
                check_signatures(kmip, kmip, public, uid, EC_SCHEMES)
                with refused("for use only"):
                    kmip.revoke(enums.RevocationReasonCode.KEY_COMPROMISE, uid)
                with refused("for use only"):
                    kmip.destroy(uid)

        await in_thread(use)
        assert await in_thread(get, files, port, uid) == "NOT_EXTRACTABLE"
        assert await in_thread(get, cluster.certify("kmip/db"), port, f"{uid}.pub") == "ITEM_NOT_FOUND"
        await alice.share(key.name, "kmip/web", is_shared=False)
        assert await in_thread(get, files, port, f"{uid}.pub") == "ITEM_NOT_FOUND"


@pytest.mark.virtual_time
async def test_a_new_share_never_comes_first_and_a_client_can_remove_it(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, applications):
        alice, node = await applications.user("alice"), cluster.hsm.running[0]
        keys = [await alice.generate_key(KeyType.AES_256, Usage.ENCRYPT, Attributes("data")) for _ in range(2)]
        uids, group = [key.name.hex() for key in keys], attribute("Object Group", text(0, "crypto-user"))

        async def located(wanted):
            return [each.value for each in (await call(node, Operation.LOCATE, [wanted])).payload]

        for key in keys:
            await alice.share(key.name, "kmip/db")
        assert (await located(name("crypto-user/alice/data")), await located(group)) == (uids[:1], uids)
        removal = [named(uids[0]), text(Tag.ATTRIBUTE_NAME, "Object Group")]
        await cluster.hsm.cut(0, 1)
        for _ in range(2):
            assert "TooFewCopies" in str((await call(node, Operation.DELETE_ATTRIBUTE, removal)).refusal)
        cluster.hsm.cuts.clear()
        await cluster.hsm.until_all_serve()
        assert (await call(node, Operation.DELETE_ATTRIBUTE, removal)).refusal is None
        assert await located(group) == uids[1:]


@pytest.mark.virtual_time
async def test_a_shared_aes_key_works_only_with_gcm(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, applications):
        alice, node = await applications.user("alice"), cluster.hsm.running[0]
        key = await alice.generate_key(KeyType.AES_256, Usage.ENCRYPT | Usage.DECRYPT, Attributes("data"))
        await alice.share(key.name, "kmip/db")
        uid, plain = named(key.name.hex()), octets(Tag.DATA, b"plain")
        gcm, cbc = (structure(Tag.CRYPTOGRAPHIC_PARAMETERS, enumeration(Tag.BLOCK_CIPHER_MODE, n)) for n in (9, 1))
        _, data, iv, tag = (await call(node, Operation.ENCRYPT, [uid, gcm, plain])).payload
        operation = KeyOperation(Mechanism.AES_GCM_DECRYPT, data.value + tag.value, nonce=iv.value)
        assert await alice.use(key.name, operation) == b"plain"
        assert (await call(node, Operation.DECRYPT, [uid, gcm, data, iv, tag])).payload[1] == plain
        forged = await call(node, Operation.DECRYPT, [uid, gcm, data, iv, octets(tag.tag, bytes(16))])
        assert forged.refusal.reason is ResultReason.CRYPTOGRAPHIC_FAILURE
        in_cbc = await call(node, Operation.ENCRYPT, [uid, cbc, plain])
        assert in_cbc.refusal.reason is ResultReason.FEATURE_NOT_SUPPORTED


async def test_the_tokens_key_is_reachable_only_through_its_object(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, applications):
        node = cluster.hsm.running[0]
        domain = attribute("Cryptographic Domain Parameters", structure(0, enumeration(Tag.RECOMMENDED_CURVE, 10)))
        private, public = (await call(node, *create_key_pair(bits=None, common=[domain]))).payload
        digest = octets(Tag.DIGESTED_DATA, hashlib.sha256(b"message").digest())
        _, signature = (await call(node, Operation.SIGN, [named(private.value), ES256, digest])).payload
        item = (await call(node, Operation.GET, [named(public.value)])).payload[2]
        key = serialization.load_der_public_key(key_material(item))
        key.verify(signature.value, b"message", ec.ECDSA(hashes.SHA256()))
        assert key.curve.name == "secp384r1"

        [info] = node.application_keys.objects(None)
        assert (info.owner, info.attributes.label) == ("kmip/db", private.value)
        by_name = await call(node, Operation.SIGN, [named(info.name.hex()), ES256, digest])
        assert by_name.refusal.reason is ResultReason.ITEM_NOT_FOUND
        alice = await applications.user("alice")
        assert await code_of(alice.use(info.name, KeyOperation(Mechanism.ECDSA, bytes(32)))) is HsmCode.KEY_NOT_FOUND
        loosened = await call(
            node, Operation.MODIFY_ATTRIBUTE, [named(private.value), attribute("Extractable", boolean(0, True))]
        )
        assert loosened.refusal.reason is ResultReason.PERMISSION_DENIED

        await applications.as_officer(DeleteObject(info.name))
        deleted = await call(node, Operation.SIGN, [named(private.value), ES256, digest])
        assert deleted.refusal.reason is ResultReason.ITEM_NOT_FOUND


@pytest.mark.virtual_time
async def test_a_key_pair_signs_after_a_restore(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, _):
        hsm, data = cluster.hsm, octets(Tag.DATA, b"message")
        private, public = (await call(hsm.running[0], *create_key_pair())).payload
        await set_recovery_key(hsm.officer, hsm)
        await lose_and_restore(hsm, (await fetch_backup(hsm.officer)).content)
        _, signature = (await call(hsm.running[0], Operation.SIGN, [named(private.value), ES256, data])).payload
        verified = await call(hsm.running[0], Operation.SIGNATURE_VERIFY, [named(public.value), ES256, data, signature])
        assert verified.payload[1].value == VALID.value


async def test_a_refused_request_leaves_no_key(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, _):
        node = cluster.hsm.running[0]
        large = [attribute(f"x-{number}", octets(0, bytes(4_000))) for number in range(17)]
        for operation, message in (
            (create_key_pair(KeyPairAlgorithm.RSA, 1024), "2048, 3072 or 4096"),
            (create_key_pair(3, 256), "must be RSA, EC or ECDSA"),
            (create_key_pair(public=[attribute("Cryptographic Length", integer(0, 384))]), "same algorithm and length"),
            (create_key_pair(private=[attribute("Extractable", boolean(0, True))]), "stays in the HSM"),
            (create_key_pair(private=[attribute("Cryptographic Usage Mask", integer(0, 8))]), "must allow Sign"),
            (create_key_pair(common=[name("both")]), "different names"),
            (create_key_pair(public=large), "at most"),
        ):
            assert message in str((await call(node, *operation)).refusal)
        await cluster.hsm.stop(1)
        assert (await call(node, *create_key_pair())).refusal.outcome == "TooFewCopies"
        assert not await node.token.application_keys()
        assert (await call(node, Operation.LOCATE)).payload == ()


@pytest.mark.virtual_time
async def test_a_member_whose_token_lacks_the_key_reports_a_temporary_failure(tmp_path, monkeypatch):
    async def fail(*_):
        raise TokenFailed("the device is full")

    async with signing_cluster(tmp_path, azs=("a", "b", "c")) as (cluster, _):
        node, _, lagging = cluster.hsm.running.values()
        monkeypatch.setattr(lagging.token, "take_application_key", fail)
        private, _ = (await call(node, *create_key_pair())).payload
        response = await call(lagging, Operation.SIGN, [named(private.value), ES256, octets(Tag.DATA, b"")])
        assert (response.refusal.reason, response.refusal.outcome) == (ResultReason.GENERAL_FAILURE, "NotReady")


@pytest.mark.parametrize("half", ["private", "public"])
@pytest.mark.virtual_time
async def test_a_retry_completes_a_pair_that_missed_the_second_az(tmp_path, monkeypatch, half):
    async with signing_cluster(tmp_path) as (cluster, _):
        node, other = cluster.hsm.running.values()
        tell, request = node.others.tell, create_key_pair(**{half: [name("ca")]})

        async def lose_objects(facts, **options):
            return set() if facts[-1].name.startswith(b"kmip/") else await tell(facts, **options)

        with monkeypatch.context() as patch:
            patch.setattr(node.others, "tell", lose_objects)
            assert (await call(node, *request)).refusal.outcome == "TooFewCopies"
        private, public = (await call(node, *request)).payload
        assert {each.value for each in (await call(other, Operation.LOCATE)).payload} == {private.value, public.value}
        assert len(await node.token.application_keys()) == 1
        assert (await call(other, Operation.SIGN, [named(private.value), ES256, octets(Tag.DATA, b"")])).refusal is None
        assert "another object has this name" in str((await call(node, *request)).refusal)
