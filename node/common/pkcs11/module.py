"""ctypes bindings for a PKCS #11 module (OASIS PKCS #11 2.40).

Each method wraps one function of the standard, or a sequence of two or three. Templates are ordered tuples of
attributes and values. Call from only one thread in each process: not all modules are thread-safe.
"""

import ctypes
from collections.abc import Callable, Iterable, Sequence
from ctypes import POINTER, byref, c_char_p, c_ubyte, c_ulong, c_void_p
from dataclasses import dataclass
from typing import Any, Final

from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES, GCM_TAG_BYTES
from keycluster.cluster.wire.pkcs11 import CKR, SessionFlag
from keycluster.node.common.pkcs11.structures import (
    LABEL_BYTES,
    Attribute,
    FunctionList,
    Gcm,
    Mechanism,
    Mechanisms,
    RawSlotInfo,
    RawTokenInfo,
    Template,
    encoded,
)

SLOTS_MAX: Final = 1_024
TOKEN_PRESENT: Final = 0x1
"""A slot's flag CKF_TOKEN_PRESENT."""
FOUND_AT_ONCE: Final = 1_024
WRAPPED_BYTES_MAX: Final = 4_096
"""Maximum size of a wrapped key. An RSA-4096 private key has about 2,400 bytes."""
RSA_BYTES_MAX: Final = 512
"""Maximum size of a signature or RSA plaintext."""
MECHANISMS_MAX: Final = 4_096
VALUE_BYTES: Final = 512
"""Buffer size for each attribute when several are read in one call."""
NOT_THERE: Final = c_ulong(-1).value
"""The length reported for an attribute that is missing or sensitive."""
_ERROR_NAMES: Final = {code.value: f"CKR_{code.name}" for code in CKR}


class ModuleUnfit(Exception):
    """The file is not a PKCS #11 module, or lacks required functions. The message says which."""


class Pkcs11Error(Exception):
    """A function of the module returned an error code."""

    def __init__(self, function: str, code: int) -> None:
        super().__init__(f"{function} returned {_ERROR_NAMES.get(code, hex(code))}")
        self.function = function
        self.code = code


@dataclass(frozen=True, slots=True)
class TokenInfo:
    label: str
    maker: str
    model: str
    serial: str
    flags: int


_U, _B, _UP, _P = c_ulong, c_char_p, POINTER(c_ulong), c_void_p
_ARGUMENTS: Final[dict[str, tuple[Any, ...]]] = {
    "C_Initialize": (_P,),
    "C_GetSlotList": (c_ubyte, _P, _UP),
    "C_GetSlotInfo": (_U, _P),
    "C_GetTokenInfo": (_U, _P),
    "C_GetMechanismList": (_U, _P, _UP),
    "C_InitToken": (_U, _B, _U, _B),
    "C_InitPIN": (_U, _B, _U),
    "C_OpenSession": (_U, _U, _P, _P, _UP),
    "C_CloseAllSessions": (_U,),
    "C_Login": (_U, _U, _B, _U),
    "C_Logout": (_U,),
    "C_CreateObject": (_U, _P, _U, _UP),
    "C_CopyObject": (_U, _U, _P, _U, _UP),
    "C_SetAttributeValue": (_U, _U, _P, _U),
    "C_DestroyObject": (_U, _U),
    "C_GetAttributeValue": (_U, _U, _P, _U),
    "C_FindObjectsInit": (_U, _P, _U),
    "C_FindObjects": (_U, _P, _U, _UP),
    "C_FindObjectsFinal": (_U,),
    "C_GenerateKey": (_U, _P, _P, _U, _UP),
    "C_GenerateKeyPair": (_U, _P, _P, _U, _P, _U, _UP, _UP),
    "C_WrapKey": (_U, _P, _U, _U, _P, _UP),
    "C_UnwrapKey": (_U, _P, _U, _B, _U, _P, _U, _UP),
    "C_EncryptInit": (_U, _P, _U),
    "C_Encrypt": (_U, _B, _U, _P, _UP),
    "C_DecryptInit": (_U, _P, _U),
    "C_Decrypt": (_U, _B, _U, _P, _UP),
    "C_SignInit": (_U, _P, _U),
    "C_Sign": (_U, _B, _U, _P, _UP),
    "C_DeriveKey": (_U, _P, _U, _P, _U, _UP),
    "C_GenerateRandom": (_U, _P, _U),
}


class Module:
    """A PKCS #11 module that is loaded into this process and initialised."""

    def __init__(self, path: str) -> None:
        """Loads the module at `path`. Raises `ModuleUnfit`."""
        try:
            self._library = ctypes.CDLL(path)
            get_functions = self._library.C_GetFunctionList
        except (OSError, AttributeError) as error:
            raise ModuleUnfit(f"{path} can't be loaded as a PKCS #11 module: {error}") from None
        functions = POINTER(FunctionList)()
        get_functions.argtypes, get_functions.restype = (c_void_p,), c_ulong
        if get_functions(byref(functions)) or not functions:
            raise ModuleUnfit(f"{path} doesn't provide a function list")
        self._functions = functions.contents
        self._call = {name: self.function(name, *arguments) for name, arguments in _ARGUMENTS.items()}
        self._gcm = Gcm()
        self._call["C_Initialize"](None)

    def function(self, name: str, *arguments: Any) -> Callable[..., None]:
        """Returns a wrapper for the named function, which raises `Pkcs11Error` unless the module returns CKR_OK."""
        address = getattr(self._functions, name)
        if not address:
            raise ModuleUnfit(f"the module has no {name}")
        call = ctypes.CFUNCTYPE(c_ulong, *arguments)(address)

        def checked(*values: Any) -> None:
            code = call(*values)
            if code:
                raise Pkcs11Error(name, code)

        return checked

    # Tokens.

    def slots(self) -> Sequence[int]:
        """Returns the slots that contain a token, initialised or not."""
        count = c_ulong()
        self._call["C_GetSlotList"](True, None, byref(count))  # A call without a buffer rescans for new tokens.
        count = c_ulong(SLOTS_MAX)
        slots = (c_ulong * SLOTS_MAX)()
        self._call["C_GetSlotList"](True, slots, byref(count))
        return slots[: count.value]

    def has_token(self, slot: int) -> bool:
        info = RawSlotInfo()
        self._call["C_GetSlotInfo"](slot, byref(info))
        return bool(info.flags & TOKEN_PRESENT)

    def token_info(self, slot: int) -> TokenInfo:
        info = RawTokenInfo()
        self._call["C_GetTokenInfo"](slot, byref(info))
        label, maker, model, serial = (
            text.decode(errors="replace").rstrip(" ") for text in (info.label, info.maker, info.model, info.serial)
        )
        return TokenInfo(label, maker, model, serial, info.flags)

    def mechanisms(self, slot: int) -> frozenset[int]:
        mechanisms, count = (c_ulong * MECHANISMS_MAX)(), c_ulong(MECHANISMS_MAX)
        self._call["C_GetMechanismList"](slot, mechanisms, byref(count))
        return frozenset(mechanisms[: count.value])

    def init_token(self, slot: int, *, officer_pin: bytes, label: str) -> None:
        """Initialises the token, which destroys all its objects."""
        padded = label.encode().ljust(LABEL_BYTES)
        self._call["C_InitToken"](slot, officer_pin, len(officer_pin), padded)

    def init_pin(self, session: int, pin: bytes) -> None:
        """Sets the user's PIN with C_InitPIN. The token's security officer (SO) must be logged in."""
        self._call["C_InitPIN"](session, pin, len(pin))

    def open_session(self, slot: int) -> int:
        session = c_ulong()
        self._call["C_OpenSession"](
            slot, SessionFlag.SERIAL_SESSION | SessionFlag.RW_SESSION, None, None, byref(session)
        )
        return session.value

    def close_all_sessions(self, slot: int) -> None:
        self._call["C_CloseAllSessions"](slot)

    def login(self, session: int, user: int, pin: bytes) -> None:
        self._call["C_Login"](session, user, pin, len(pin))

    def logout(self, session: int) -> None:
        self._call["C_Logout"](session)

    def random_bytes(self, session: int, count: int) -> bytes:
        random = ctypes.create_string_buffer(count)
        self._call["C_GenerateRandom"](session, random, count)
        return random.raw

    # Objects.

    def create_object(self, session: int, template: Template) -> int:
        made = c_ulong()
        self._call["C_CreateObject"](session, *encoded(template), byref(made))
        return made.value

    def copy_object(self, session: int, object_: int, changes: Template) -> int:
        made = c_ulong()
        self._call["C_CopyObject"](session, object_, *encoded(changes), byref(made))
        return made.value

    def set_attributes(self, session: int, object_: int, changes: Template) -> None:
        self._call["C_SetAttributeValue"](session, object_, *encoded(changes))

    def destroy_object(self, session: int, object_: int) -> None:
        self._call["C_DestroyObject"](session, object_)

    def find_objects(self, session: int, template: Template) -> Sequence[int]:
        self._call["C_FindObjectsInit"](session, *encoded(template))
        found: list[int] = []
        try:
            handles, count = (c_ulong * FOUND_AT_ONCE)(), c_ulong(1)
            while count.value:
                self._call["C_FindObjects"](session, handles, FOUND_AT_ONCE, byref(count))
                found += handles[: count.value]
        finally:
            self._call["C_FindObjectsFinal"](session)
        return found

    def attributes(self, session: int, object_: int, types: Iterable[int]) -> Sequence[bytes | None]:
        """Returns the attributes' raw values, with None for each attribute that is missing or sensitive."""
        types = tuple(types)
        room = ctypes.create_string_buffer(len(types) * VALUE_BYTES)
        places = range(ctypes.addressof(room), ctypes.addressof(room) + len(room), VALUE_BYTES)
        attributes = [Attribute(type_, place, VALUE_BYTES) for type_, place in zip(types, places, strict=True)]
        array = (Attribute * len(types))(*attributes)
        try:
            self._call["C_GetAttributeValue"](session, object_, array, len(array))
        except Pkcs11Error:  # An attribute is too long for its buffer, or is missing.
            return [self._attribute(session, object_, type_) for type_ in types]
        return [ctypes.string_at(attribute.value, attribute.length) for attribute in array]

    def _attribute(self, session: int, object_: int, type_: int) -> bytes | None:
        attribute = Attribute(type_, None, 0)
        try:
            self._call["C_GetAttributeValue"](session, object_, byref(attribute), 1)
            if attribute.length == NOT_THERE:
                return None
            value = ctypes.create_string_buffer(attribute.length)
            attribute.value = ctypes.addressof(value)
            self._call["C_GetAttributeValue"](session, object_, byref(attribute), 1)
        except Pkcs11Error:
            if attribute.length == NOT_THERE:
                return None
            raise
        return value.raw[: attribute.length]

    # Keys.

    def generate_key(self, session: int, template: Template, mechanism: Mechanism = Mechanisms.AES_KEY_GEN) -> int:
        made = c_ulong()
        self._call["C_GenerateKey"](session, byref(mechanism), *encoded(template), byref(made))
        return made.value

    def generate_key_pair(
        self, session: int, *, public: Template, private: Template, mechanism: Mechanism = Mechanisms.RSA_KEY_PAIR_GEN
    ) -> tuple[int, int]:
        public_key, private_key = c_ulong(), c_ulong()
        self._call["C_GenerateKeyPair"](
            session,
            byref(mechanism),
            *encoded(public),
            *encoded(private),
            byref(public_key),
            byref(private_key),
        )
        return public_key.value, private_key.value

    def wrap_key(self, session: int, key: int, *, under: int, mechanism: Mechanism) -> bytes:
        wrapped, length = ctypes.create_string_buffer(WRAPPED_BYTES_MAX), c_ulong(WRAPPED_BYTES_MAX)
        self._call["C_WrapKey"](session, byref(mechanism), under, key, wrapped, byref(length))
        return wrapped.raw[: length.value]

    def unwrap_key(self, session: int, wrapped: bytes, template: Template, *, under: int, mechanism: Mechanism) -> int:
        made = c_ulong()
        self._call["C_UnwrapKey"](
            session, byref(mechanism), under, wrapped, len(wrapped), *encoded(template), byref(made)
        )
        return made.value

    # Private keys.

    def sign(self, session: int, key: int, content: bytes, mechanism: Mechanism) -> bytes:
        self._call["C_SignInit"](session, byref(mechanism), key)
        output, length = self._gcm.output(RSA_BYTES_MAX)
        self._call["C_Sign"](session, content, len(content), output, byref(length))
        return ctypes.string_at(output, length.value)

    def decrypt_rsa(self, session: int, key: int, ciphertext: bytes, mechanism: Mechanism) -> bytes:
        self._call["C_DecryptInit"](session, byref(mechanism), key)
        output, length = self._gcm.output(RSA_BYTES_MAX)
        self._call["C_Decrypt"](session, ciphertext, len(ciphertext), output, byref(length))
        return ctypes.string_at(output, length.value)

    def derive_key(self, session: int, key: int, template: Template, mechanism: Mechanism) -> int:
        made = c_ulong()
        self._call["C_DeriveKey"](session, byref(mechanism), key, *encoded(template), byref(made))
        return made.value

    # AES.

    def run_cipher(self, session: int, key: int, content: bytes, mechanism: Mechanism, *, encrypts: bool) -> bytes:
        """Encrypts or decrypts in a mode whose output is as long as its input."""
        function = "C_Encrypt" if encrypts else "C_Decrypt"
        self._call[f"{function}Init"](session, byref(mechanism), key)
        output, length = self._gcm.output(len(content) + AES_BLOCK_BYTES)  # Some modules reserve room for padding.
        self._call[function](session, content, len(content), output, byref(length))
        return ctypes.string_at(output, length.value)

    def encrypt(self, session: int, key: int, nonce: bytes, plaintext: bytes, aad: bytes) -> tuple[bytes, bytes]:
        """Returns the nonce and the ciphertext with its tag. Modules in FIPS mode replace `nonce` with their own."""
        gcm = self._gcm
        self._call["C_EncryptInit"](session, gcm.mechanism(nonce, aad), key)
        output, length = gcm.output(len(plaintext) + GCM_TAG_BYTES)
        self._call["C_Encrypt"](session, plaintext, len(plaintext), output, byref(length))
        return gcm.nonce.raw, ctypes.string_at(output, length.value)

    def decrypt(self, session: int, key: int, nonce: bytes, ciphertext: bytes, aad: bytes) -> bytes:
        """Decrypts `ciphertext`, which ends with its tag."""
        gcm = self._gcm
        self._call["C_DecryptInit"](session, gcm.mechanism(nonce, aad), key)
        # Some modules require a buffer as large as the ciphertext, although the plaintext is shorter.
        output, length = gcm.output(len(ciphertext))
        self._call["C_Decrypt"](session, ciphertext, len(ciphertext), output, byref(length))
        return ctypes.string_at(output, length.value)


def labelled_slots(module: Module, label: str) -> list[int]:
    return [slot for slot in module.slots() if module.token_info(slot).label == label]
