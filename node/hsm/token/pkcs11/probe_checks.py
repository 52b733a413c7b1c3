"""Tests a PKCS #11 module's features with session objects, in a worker process. `probe.py` lists the features.

A check returns if the feature works, and raises `Lacking` or `Pkcs11Error` otherwise. It uses only the attributes that
it tests, so that one missing attribute doesn't fail all checks.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from keycluster.cluster.wire.hsm_mechanisms import (
    AES_BLOCK_BYTES,
    CBC,
    CTR,
    GCM_NONCE_BYTES,
    HASH_BYTES,
    Hash,
    KeyType,
    Mechanism,
    Operation,
)
from keycluster.cluster.wire.pkcs11 import CKA, TokenFlag
from keycluster.node.common.pkcs11.attributes import KEY_BYTES
from keycluster.node.common.pkcs11.module import Module, Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanisms, Template
from keycluster.node.common.pkcs11.token_files import TokenFiles
from keycluster.node.hsm.token.interface import TokenError, TokenFailed
from keycluster.node.hsm.token.masking import Purpose
from keycluster.node.hsm.token.pkcs11.application_admin import ApplicationKeyAdmin
from keycluster.node.hsm.token.pkcs11.application_masking import ApplicationMaskingKeys
from keycluster.node.hsm.token.pkcs11.application_operations import operate
from keycluster.node.hsm.token.pkcs11.application_templates import Family
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    DescribeToken,
    GetImportKey,
    MaskImportedKey,
    Open,
    PinRefused,
    Probe,
)
from keycluster.node.hsm.token.pkcs11.objects import OpenToken, find_slot
from keycluster.node.hsm.token.pkcs11.templates import (
    CARRIER_KEY,
    MASKING_KEY,
    NEW_MASKING_KEY,
    NEW_TENANT_KEY,
    NEW_TRANSPORT_PUBLIC_KEY,
    TENANT_KEY,
    TRANSPORT_KEY_BITS,
    TRANSPORT_KEY_EXPONENT,
    TRANSPORT_PRIVATE_KEY,
    TRUSTED_PUBLIC_KEY,
    changed,
    only_mechanism,
    temporary,
)
from keycluster.node.hsm.token.public_keys import CURVES, PublicKey, load_public_key, public_der

ID_BYTES: Final = 84
LABEL_BYTES: Final = 41

_GUARDS: Final = (CKA.COPYABLE, CKA.MODIFIABLE, CKA.UNWRAP_TEMPLATE, CKA.WRAP_WITH_TRUSTED)
_WRAPPING_KEY: Final = ((CKA.VALUE_LEN, KEY_BYTES), *temporary(MASKING_KEY))
_NIST_CURVES: Final = (KeyType.P256, KeyType.P384, KeyType.P521)
_MESSAGE: Final = b"keycluster"


class Lacking(Exception):
    """The PKCS #11 module accepted a feature test's calls, but didn't behave as required."""


def describe(call: DescribeToken) -> Answer:
    module = Module(call.module)
    slots = [find_slot(module, call.label)] if call.label else module.slots()
    if not slots:
        raise TokenFailed("the module has no token")
    info = module.token_info(slots[0])
    return [f"{info.maker} {info.model}".strip().encode(), *(b"%d" % each for each in module.mechanisms(slots[0]))]


class Checks:
    """Tests a PKCS #11 module's features, with one method per feature. All test keys are temporary session objects."""

    def __init__(self, call: Probe) -> None:
        """Loads the PKCS #11 module to test, and logs in to its token with the user PIN. Raises `TokenFailed`."""
        self._module = module = Module(call.module)
        if not module.token_info(find_slot(module, call.label)).flags & TokenFlag.USER_PIN_INITIALIZED:
            raise TokenFailed("the token has no user PIN: set one with the vendor's tool")
        opening = Open(call.module, call.label, call.user_pin, os.urandom(KEY_BYTES), call.officer_pin)
        # Without its variables, `TokenFiles` leaves no lock file or backup in a SoftHSM directory.
        self._token = OpenToken(module, opening, TokenFiles(call.label, variables={}))
        self._admin = ApplicationKeyAdmin(self._token)
        self._keys: dict[KeyType, tuple[int, bytes]] = {}

    def close(self) -> None:
        self._module.close_all_sessions(self._token.slot)

    def problem(self, check: str) -> str:
        """Runs the feature test whose method name is `check`. Returns "" if it passes, or else the reason.

        Raises `PinRefused` if the token rejects a PIN.
        """
        try:
            getattr(self, check)()
        except PinRefused:
            raise
        except (Lacking, Pkcs11Error, TokenError) as error:
            return str(error)
        return ""

    # Features that every cluster needs.

    def random_bytes(self) -> None:
        first, second = (self._module.random_bytes(self._token.session, KEY_BYTES) for _ in range(2))
        _expect(first != second, "C_GenerateRandom repeats its output")

    def aes_gcm(self) -> None:
        session, key = self._token.session, self._key(changed(NEW_TENANT_KEY, {CKA.DECRYPT: True}))
        for plaintext in (_MESSAGE, b""):
            nonce, sealed = self._module.encrypt(session, key, os.urandom(GCM_NONCE_BYTES), plaintext, _MESSAGE)
            decrypt = partial(self._module.decrypt, session, key, nonce, sealed)
            _expect(decrypt(_MESSAGE) == plaintext, "decryption doesn't return the plaintext")
            _expect(_fails(partial(decrypt, b"other")), "the additional data isn't authenticated")

    def aes_key_wrap(self) -> None:
        under, key = self._key(_WRAPPING_KEY), self._key(NEW_TENANT_KEY)
        copy = self._unwrap(self._wrap(key, under), _plain(temporary(TENANT_KEY)), under)
        _expect(self._token.is_proved(copy, self._token.prove(key)), "the unwrapped key differs")

    def rsa_transport(self) -> None:
        session, oaep = self._token.session, Mechanisms.RSA_OAEP
        public, private = self._module.generate_key_pair(
            session, public=NEW_TRANSPORT_PUBLIC_KEY, private=_plain(TRANSPORT_PRIVATE_KEY)
        )
        key = self._key(NEW_TENANT_KEY)
        wrapped = self._module.wrap_key(session, key, under=public, mechanism=oaep)
        copy = self._module.unwrap_key(session, wrapped, _plain(temporary(TENANT_KEY)), under=private, mechanism=oaep)
        _expect(self._token.is_proved(copy, self._token.prove(key)), "the unwrapped key differs")

    def long_ids(self) -> None:
        names: Template = ((CKA.ID, os.urandom(ID_BYTES)), (CKA.LABEL, b"k" * LABEL_BYTES))
        _expect(self._token.has_attributes(self._key((*names, *NEW_TENANT_KEY)), names), "they are truncated")

    def sensitive_keys(self) -> None:
        [value] = self._module.attributes(self._token.session, self._key(NEW_TENANT_KEY), (CKA.VALUE,))
        _expect(not value, "a sensitive key's value can be read")

    def unextractable_keys(self) -> None:
        under, key = self._key(_WRAPPING_KEY), self._key(changed(NEW_TENANT_KEY, {CKA.EXTRACTABLE: False}))
        self._wrap(self._key(NEW_TENANT_KEY), under)
        _expect(_fails(partial(self._wrap, key, under)), "an unextractable key can be wrapped")

    def key_usage(self) -> None:
        session, key = self._token.session, self._key(NEW_TENANT_KEY)
        nonce, sealed = self._module.encrypt(session, key, os.urandom(GCM_NONCE_BYTES), _MESSAGE, b"")
        decrypt = partial(self._module.decrypt, session, key, nonce, sealed, b"")
        _expect(_fails(decrypt), "a key without CKA_DECRYPT decrypts")

    def fixed_attributes(self) -> None:
        session, key = self._token.session, self._key(NEW_TENANT_KEY, CKA.COPYABLE, CKA.MODIFIABLE)
        for change in (((CKA.DECRYPT, True),), ((CKA.MODIFIABLE, True),)):
            _expect(_fails(partial(self._module.set_attributes, session, key, change)), "a key can be modified")
            _expect(_fails(partial(self._module.copy_object, session, key, change)), "a key can be copied")

    def unwrap_templates(self) -> None:
        under = self._masking_key(MASKING_KEY)
        wrapped = self._wrap(self._key(NEW_TENANT_KEY), under)
        key = self._unwrap(wrapped, temporary(TENANT_KEY), under)
        _expect(self._token.has_attributes(key, TENANT_KEY), "an unwrapped key doesn't get the template's attributes")
        bypass = self._token.unwrap_bypass(wrapped, TENANT_KEY, under=under, mechanism=Mechanisms.AES_KEY_WRAP)
        _expect(not bypass, f"a key can be unwrapped with other attributes, by {bypass}")

    def trusted_wrapping(self) -> None:
        under, key = self._key(_WRAPPING_KEY), self._key(_WRAPPING_KEY, CKA.WRAP_WITH_TRUSTED)
        self._wrap(self._key(NEW_TENANT_KEY), under)
        _expect(_fails(partial(self._wrap, key, under)), "an untrusted key wraps a key with CKA_WRAP_WITH_TRUSTED")
        for mark in (
            partial(self._key, ((CKA.TRUSTED, True), *_WRAPPING_KEY)),
            partial(self._module.create_object, self._token.session, _trusted_key()),
            partial(self._module.set_attributes, self._token.session, under, ((CKA.TRUSTED, True),)),
            partial(self._module.copy_object, self._token.session, under, ((CKA.TRUSTED, True),)),
        ):
            _expect(_fails(mark), "the user can mark a key as trusted")

    def extractable_unwrap(self) -> None:
        under = self._key(_WRAPPING_KEY)
        wrapped = self._wrap(self._key(NEW_MASKING_KEY), under)
        if _fails(partial(self._unwrap, wrapped, _plain(temporary(MASKING_KEY)), under)):
            raise Lacking("C_UnwrapKey doesn't create extractable keys, so a member that joined couldn't admit another")
        key = self._unwrapped(MASKING_KEY)
        _expect(self._token.has_attributes(key, MASKING_KEY), "C_UnwrapKey ignores some of the key's attributes")

    def officer_trust(self) -> None:
        with self._token.officer():
            trusted = self._module.create_object(self._token.session, _trusted_key())
        key = self._key(_WRAPPING_KEY, CKA.WRAP_WITH_TRUSTED)
        self._module.wrap_key(self._token.session, key, under=trusted, mechanism=Mechanisms.RSA_OAEP)

    # Features that application keys need.

    def allowed_mechanisms(self) -> None:
        key = self._key(NEW_TENANT_KEY)
        self._wrap(key, self._key(_WRAPPING_KEY))
        limited = self._key((*only_mechanism(Mechanisms.AES_KEY_WRAP_PAD), *_WRAPPING_KEY))
        _expect(_fails(partial(self._wrap, key, limited)), "a key wraps with a mechanism that it doesn't allow")

    def application_masking_keys(self) -> None:
        self._check_masking_keys(Purpose.APPLICATIONS)

    def _check_masking_keys(self, purpose: Purpose) -> None:
        masking = ApplicationMaskingKeys(self._token)
        for family in Family.having(purpose):
            key = self._masking_key(masking.template(family))
            _expect(masking.is_protected(family, key), f"the masking key for {family} keys isn't protected")

    def rsa_keys(self) -> None:
        for key_type in (KeyType.RSA_2048, KeyType.RSA_3072, KeyType.RSA_4096):
            self._application_key(key_type)

    def ec_keys(self) -> None:
        for key_type in _NIST_CURVES:
            self._application_key(key_type)

    def rsa_pss(self) -> None:
        for hash_ in Hash:
            digest, algorithm = hashlib.new(hash_, _MESSAGE).digest(), getattr(hashes, hash_.name)()
            operation = Operation(Mechanism.RSA_PSS, digest, hash_, salt_bytes=len(digest))
            signature = self._operate(KeyType.RSA_2048, operation)
            try:
                self._rsa().verify(signature, _MESSAGE, padding.PSS(padding.MGF1(algorithm), len(digest)), algorithm)
            except InvalidSignature:
                raise Lacking(f"the signature with {hash_} is invalid") from None

    def rsa_oaep(self) -> None:
        for hash_ in Hash:
            for label in (b"", b"label"):
                sealed = self._rsa().encrypt(_MESSAGE, _oaep(hash_, label))
                opened = self._operate(KeyType.RSA_2048, Operation(Mechanism.RSA_OAEP, sealed, hash_, aad=label))
                _expect(opened == _MESSAGE, f"decryption with {hash_} doesn't return the plaintext")

    def ecdh(self) -> None:
        for key_type in _NIST_CURVES:
            peer, public_key = ec.generate_private_key(CURVES[key_type]), self._public_key(key_type)
            assert isinstance(public_key, ec.EllipticCurvePublicKey)
            point = peer.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
            secret = self._operate(key_type, Operation(Mechanism.ECDH, point))
            _expect(secret == peer.exchange(ec.ECDH(), public_key), f"the shared secret on {key_type} is wrong")

    def aes_keys(self) -> None:
        nonce = os.urandom(GCM_NONCE_BYTES)
        for key_type in (KeyType.AES_128, KeyType.AES_192, KeyType.AES_256):
            sealed = self._operate(key_type, Operation(Mechanism.AES_GCM_ENCRYPT, _MESSAGE, nonce=nonce))
            opened = self._operate(key_type, Operation(Mechanism.AES_GCM_DECRYPT, sealed, nonce=nonce))
            _expect(opened == _MESSAGE, "decryption doesn't return the plaintext")

    def aes_block_modes(self) -> None:
        nonce, plaintext = os.urandom(AES_BLOCK_BYTES), _MESSAGE * AES_BLOCK_BYTES
        for encrypt, decrypt in (CBC, CTR):
            sealed = self._operate(KeyType.AES_256, Operation(encrypt, plaintext, nonce=nonce))
            opened = self._operate(KeyType.AES_256, Operation(decrypt, sealed, nonce=nonce))
            _expect(opened == plaintext != sealed, f"{decrypt} doesn't return the plaintext")

    def hmac_keys(self) -> None:
        self._check_masking_keys(Purpose.HMAC)
        for hash_ in Hash:
            mac = self._operate(KeyType.HMAC, Operation(Mechanism.HMAC_SIGN, _MESSAGE, hash_))
            _expect(len(mac) == HASH_BYTES[hash_], f"the MAC with {hash_} has a wrong length")

    def rsa_pkcs1_decryption(self) -> None:
        sealed = self._rsa().encrypt(_MESSAGE, padding.PKCS1v15())
        opened = self._operate(KeyType.RSA_2048, Operation(Mechanism.RSA_PKCS1_DECRYPT, sealed))
        _expect(opened == _MESSAGE, "decryption doesn't return the plaintext")

    def secp256k1(self) -> None:
        self._application_key(KeyType.SECP256K1)

    def wrapped_import(self) -> None:
        [der] = self._admin.import_key(GetImportKey())
        assert isinstance(der, bytes)
        import_key, carrier = load_public_key(KeyType.RSA_3072, der), os.urandom(KEY_BYTES)
        assert isinstance(import_key, rsa.RSAPublicKey)
        key = ec.generate_private_key(CURVES[KeyType.P256])
        material = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        wrapped = import_key.encrypt(carrier, _oaep(Hash.SHA1, b"")) + aes_key_wrap_with_padding(carrier, material)
        call = MaskImportedKey(KeyType.P256, wrapped, public_der(key.public_key()))
        self._admin.rewrap(call, under=self._key(_WRAPPING_KEY))

    # Keys for the checks.

    def _key(self, template: Template, *guards: int) -> int:
        return self._module.generate_key(self._token.session, _plain(template, *guards))

    def _masking_key(self, template: Template) -> int:
        """Creates a test key with these attributes, to stand in for the cluster's masking key.

        It is created by unwrapping, like the real one, or generated if the module refuses that.
        """
        try:
            return self._unwrapped(template)
        except Pkcs11Error:  # `extractable_unwrap` reports this.
            return self._key(((CKA.VALUE_LEN, KEY_BYTES), *temporary(template)), *_GUARDS)

    def _unwrapped(self, template: Template) -> int:
        carrier = self._key(CARRIER_KEY, *_GUARDS)
        return self._unwrap(self._wrap(self._key(NEW_MASKING_KEY), carrier), temporary(template), carrier)

    def _wrap(self, key: int, under: int) -> bytes:
        return self._module.wrap_key(self._token.session, key, under=under, mechanism=Mechanisms.AES_KEY_WRAP)

    def _unwrap(self, wrapped: bytes, template: Template, under: int) -> int:
        session = self._token.session
        return self._module.unwrap_key(session, wrapped, template, under=under, mechanism=Mechanisms.AES_KEY_WRAP)

    def _application_key(self, key_type: KeyType) -> tuple[int, bytes]:
        """Returns the handle and public key of a test key of this type, which is created on first use.

        The key is generated, wrapped, unwrapped and verified in the same way as a crypto user's key in an HSM cluster.
        """
        if key_type not in self._keys:
            under = self._key(_WRAPPING_KEY)
            masked = self._admin.generate(key_type, under=under)
            self._keys[key_type] = self._admin.unmask(masked, under=under), masked.public_key
        return self._keys[key_type]

    def _public_key(self, key_type: KeyType) -> PublicKey:
        return load_public_key(key_type, self._application_key(key_type)[1])

    def _rsa(self) -> rsa.RSAPublicKey:
        key = self._public_key(KeyType.RSA_2048)
        assert isinstance(key, rsa.RSAPublicKey)
        return key

    def _operate(self, key_type: KeyType, operation: Operation) -> bytes:
        return operate(self._token, key_type, self._application_key(key_type)[0], operation)


def _plain(template: Template, *guards: int) -> Template:
    """Returns the template without the protective attributes that some modules don't support (`_GUARDS`).

    Those listed in `guards` are kept, so that a check can test them separately.
    """
    return tuple((type_, value) for type_, value in template if type_ in guards or type_ not in _GUARDS)


def _trusted_key() -> Template:
    key = rsa.generate_private_key(TRANSPORT_KEY_EXPONENT, TRANSPORT_KEY_BITS).public_key().public_numbers()
    modulus = key.n.to_bytes(TRANSPORT_KEY_BITS // 8)
    return (*TRUSTED_PUBLIC_KEY, (CKA.MODULUS, modulus), (CKA.PUBLIC_EXPONENT, key.e.to_bytes(3)))


def _oaep(hash_: Hash, label: bytes) -> padding.OAEP:
    algorithm = getattr(hashes, hash_.name)()
    return padding.OAEP(padding.MGF1(algorithm), algorithm, label or None)


def _fails(action: Callable[[], object]) -> bool:
    with suppress(Pkcs11Error):
        action()
        return False
    return True


def _expect(condition: bool, problem: str) -> None:
    if not condition:
        raise Lacking(problem)
