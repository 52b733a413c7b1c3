"""The attacks of `crypto_user.py`, aimed at application keys. Each returns candidates for the key's secret."""

from collections.abc import Callable
from contextlib import suppress
from ctypes import byref, c_ulong, c_void_p
from functools import partial

from cryptography.hazmat.primitives.keywrap import aes_key_unwrap, aes_key_unwrap_with_padding

from keycluster.cluster.wire.hsm_mechanisms import Hash, KeyType
from keycluster.cluster.wire.pkcs11 import CKA, CKR
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanisms
from keycluster.node.hsm.token.interface import KeyOperation, MaskedKey
from keycluster.node.hsm.token.masking import MaskingKeyId, Purpose
from keycluster.node.hsm.token.pkcs11 import application_templates
from keycluster.node.hsm.token.pkcs11.application_admin import ApplicationKeyAdmin
from keycluster.node.hsm.token.pkcs11.application_masking import ApplicationMaskingKeys, masking_key_label
from keycluster.node.hsm.token.pkcs11.application_templates import (
    READABLE_SECRET,
    STORED_KEYS,
    Family,
    new_key,
    new_public_key,
    new_secret_key,
)
from keycluster.node.hsm.token.pkcs11.application_user import ApplicationKeyUser
from keycluster.node.hsm.token.pkcs11.messages import (
    MakeApplicationKey,
    MakeMaskingKey,
    Operate,
    TakeApplicationKey,
)
from keycluster.node.hsm.token.pkcs11.objects import PROOF_BYTES, application_label
from keycluster.node.hsm.token.pkcs11.templates import changed
from tests.support.node.hsm.token import crypto_user
from tests.support.node.hsm.token.crypto_user import KNOWN, NAME, READABLE, AttackerSession, weakened

_WRONG_UNWRAPPING_KEY = 0xF2
_FORBIDDEN = (CKR.MECHANISM_INVALID, CKR.KEY_FUNCTION_NOT_PERMITTED, CKR.ARGUMENTS_BAD, _WRONG_UNWRAPPING_KEY)

# The token's own process.


def weaken(changes) -> None:
    """Changes the application masking keys' attributes, and disables the checks that would notice."""
    template = application_templates.masking_key
    application_templates.masking_key = lambda *arguments: weakened(template(*arguments), changes)
    ApplicationMaskingKeys.is_protected = lambda *_: True
    crypto_user.weaken()


def masking_key_decrypts() -> None:
    weaken({CKA.DECRYPT: True, CKA.ALLOWED_MECHANISMS: None})


def masking_key_does_everything() -> None:
    weaken({CKA.ENCRYPT: True, CKA.DECRYPT: True, CKA.ALLOWED_MECHANISMS: None})


def masking_key_unwraps_anything() -> None:
    weaken({CKA.UNWRAP_TEMPLATE: None})


def masking_key_is_modifiable() -> None:
    weaken({CKA.MODIFIABLE: True, CKA.ALLOWED_MECHANISMS: None})


def masking_key_is_wrapped_by_anybody() -> None:
    weaken({CKA.WRAP_WITH_TRUSTED: False})


def stored_key_is_extractable() -> None:
    STORED_KEYS.update({family: changed(STORED_KEYS[family], {CKA.EXTRACTABLE: True}) for family in Family})


def make_key(key_type: KeyType) -> MaskedKey:
    crypto_user._keeper.make_masking_key(MakeMaskingKey(MaskingKeyId(0, Purpose.of(key_type))))
    admin = ApplicationKeyAdmin(crypto_user._keeper._token)
    key = MaskedKey(key_type, *admin.make_key(MakeApplicationKey(key_type)))
    admin.take_key(TakeApplicationKey(NAME, key))
    return key


def operate(operation: KeyOperation):
    [result] = ApplicationKeyUser(crypto_user._keeper._token).operate_all(Operate((operation,)))
    return result


# The attacker's process.


def _parts(user: AttackerSession, key: MaskedKey):
    """Returns the wrapped key, its masking key, the wrapping mechanism, and the function that unwraps in software."""
    [masking_key] = user.find((CKA.LABEL, masking_key_label(Family.of(key.key_type)).encode()))
    if key.key_type.is_symmetric:
        return key.wrapped[:-PROOF_BYTES], masking_key, Mechanisms.AES_KEY_WRAP, aes_key_unwrap
    return key.wrapped, masking_key, Mechanisms.AES_KEY_WRAP_PAD, aes_key_unwrap_with_padding


def _secrets(user: AttackerSession, object_: int) -> list[bytes]:
    return [each for each in user.module.attributes(user.session, object_, (CKA.VALUE, CKA.PRIVATE_EXPONENT)) if each]


def _stored(user: AttackerSession, key: MaskedKey) -> int:
    [stored] = user.find((CKA.LABEL, application_label(key.key_type, NAME).encode()))
    return stored


def _known(user: AttackerSession) -> int:
    return user.create((CKA.TOKEN, False), (CKA.WRAP, True), (CKA.UNWRAP, True))


def by_decrypting(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    wrapped, masking_key, _, _ = _parts(user, key)
    return [user.open_by_decrypting(wrapped, masking_key)]


def by_decrypting_with_cbc(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    """CBC with an IV of zeros decrypts a single block, which is all that key unwrap needs."""
    cbc = Mechanisms.cbc(bytes(16))
    user.decrypt_block = lambda under, block: user.module.run_cipher(user.session, under, block, cbc, encrypts=False)
    return by_decrypting(user, key)


def by_unwrapping_readable(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    wrapped, under, mechanism, _ = _parts(user, key)
    template = changed(STORED_KEYS[Family.of(key.key_type)], dict(READABLE))
    return _secrets(user, user.module.unwrap_key(user.session, wrapped, template, under=under, mechanism=mechanism))


def by_unwrapping_as_another_type(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    """Unwraps the key as a generic secret, whose value would be the whole PKCS #8 structure."""
    wrapped, under, mechanism, _ = _parts(user, key)
    secret = user.module.unwrap_key(user.session, wrapped, READABLE_SECRET, under=under, mechanism=mechanism)
    return _secrets(user, secret)


def by_changing_attributes(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    _, masking_key, _, _ = _parts(user, key)
    found = []
    for object_ in (masking_key, _stored(user, key)):
        for change in (((CKA.DECRYPT, True),), READABLE, ((CKA.SENSITIVE, False),), ((CKA.MODIFIABLE, True),)):
            with suppress(Pkcs11Error):
                user.set(object_, *change)
            with suppress(Pkcs11Error):
                found += _secrets(user, user.copy(object_, (CKA.TOKEN, False), *change))
    found += _secrets(user, _stored(user, key))
    with suppress(Pkcs11Error):
        found += by_decrypting(user, key)
    return found


def by_wrapping_the_masking_key(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    wrapped, masking_key, _, unwrap = _parts(user, key)
    blob = user.module.wrap_key(user.session, masking_key, under=_known(user), mechanism=Mechanisms.AES_KEY_WRAP)
    return [unwrap(aes_key_unwrap(KNOWN, blob), wrapped)]


def by_wrapping_the_stored_key(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    _, _, mechanism, unwrap = _parts(user, key)
    return [
        unwrap(KNOWN, user.module.wrap_key(user.session, _stored(user, key), under=_known(user), mechanism=mechanism))
    ]


def plant_key(user: AttackerSession, key: MaskedKey) -> list[bytes]:
    """Replaces the stored key with another one of its type, with the same label and ID."""
    real, module, key_type = _stored(user, key), user.module, key.key_type
    label, id_ = module.attributes(user.session, real, (CKA.LABEL, CKA.ID))
    module.destroy_object(user.session, real)
    named = partial(changed, changes={CKA.TOKEN: True})
    names = ((CKA.LABEL, label), (CKA.ID, id_))
    if key_type.is_symmetric:
        generator = Mechanisms.AES_KEY_GEN if key_type.is_aes else Mechanisms.GENERIC_SECRET_KEY_GEN
        module.generate_key(user.session, named((*names, *new_secret_key(key_type))), generator)
    else:
        module.generate_key_pair(
            user.session,
            public=new_public_key(key_type),
            private=named((*names, *new_key(Family.of(key_type)))),
            mechanism=Mechanisms.RSA_KEY_PAIR_GEN if key_type.is_rsa else Mechanisms.EC_KEY_PAIR_GEN,
        )
    return []


def play(attack: Callable[[AttackerSession, MaskedKey], list[bytes]], settings, pin: bytes, keys) -> list[list[bytes]]:
    user, found = crypto_user.log_in(settings, pin), []
    for key in keys:
        try:
            found.append(attack(user, key))
        except Pkcs11Error:
            found.append([])
    return found


def usable_mechanisms(settings, pin: bytes) -> dict[str, set[str]]:
    """Returns, by label, the functions of CBC, CTR, HMAC and PKCS #1 v1.5 that the token starts with each key."""
    user, block = crypto_user.log_in(settings, pin), bytes(16)
    module, found = user.module, {}
    ciphers = {"cbc": Mechanisms.cbc(block), "ctr": Mechanisms.ctr(block), "pkcs1": Mechanisms.RSA_PKCS}
    attempts = [(name, each, function) for name, each in ciphers.items() for function in ("Encrypt", "Decrypt")]
    attempts += [("hmac", Mechanisms.hmac(hash_), function) for hash_ in Hash for function in ("Sign", "Verify")]
    [slot] = [slot for slot in module.slots() if module.token_info(slot).label == settings.label]
    for key in user.find((CKA.TOKEN, True)):
        [label] = module.attributes(user.session, key, (CKA.LABEL,))
        usable = found[label.decode()] = set()
        for name, mechanism, function in attempts:
            with suppress(Pkcs11Error):
                start = module.function(f"C_{function}Init", c_ulong, c_void_p, c_ulong)
                start(module.open_session(slot), byref(mechanism), key)
                usable.add(name)
        for name, mechanism in ciphers.items():  # Unwrapping with padding would be an oracle.
            try:
                module.unwrap_key(user.session, bytes(256), READABLE_SECRET, under=key, mechanism=mechanism)
            except Pkcs11Error as error:
                if error.code in _FORBIDDEN:
                    continue
            usable.add(f"unwrap with {name}")
    return found


def count_mechanisms(settings, pin: bytes) -> list[int]:
    """Returns for each masking key how many of two mechanisms it wraps with."""
    user = crypto_user.log_in(settings, pin)
    key, counts = user.create((CKA.TOKEN, False), (CKA.EXTRACTABLE, True), (CKA.UNWRAP, False)), []
    for under in user.masking_keys():
        counts.append(0)
        for mechanism in (Mechanisms.AES_KEY_WRAP, Mechanisms.AES_KEY_WRAP_PAD):
            with suppress(Pkcs11Error):
                user.module.wrap_key(user.session, key, under=under, mechanism=mechanism)
                counts[-1] += 1
    return counts
