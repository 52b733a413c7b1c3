"""A session with a token that somebody else administers. The child processes of seals and of devices share it."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO, CKR, CKU, TokenFlag
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.pkcs11.module import Module, Pkcs11Error, labelled_slots
from keycluster.node.pkcs11.structures import Mechanisms, Template
from keycluster.node.pkcs11.token_files import TokenFiles

PIN_BYTES_MAX: Final = 1_024
_PIN_ERRORS: Final = (CKR.PIN_INCORRECT, CKR.PIN_INVALID, CKR.PIN_LEN_RANGE)


class SessionError(Exception):
    """The token or its key can't be used. The message is one line, and contains no secrets."""


class PinUnreadable(SessionError):
    pass


class WrongPin(SessionError):
    """The token counted a failed login."""


class UserSession:
    """Loads a module and logs in as its user. Methods raise `SessionError`, `ModuleUnfit` or `Pkcs11Error`."""

    def __init__(self, module: str, token: str, pin_file: str, *, is_pin_in_doubt: bool) -> None:
        """`is_pin_in_doubt`: an earlier login with this PIN had no result, so the token may have rejected it."""
        self.token = token
        pin = _read_pin(pin_file)
        try:
            with TokenFiles(token).turn():
                self.module = Module(module)
                self._log_in(pin, is_in_doubt=is_pin_in_doubt)
        except OSError as error:
            raise SessionError(f"{error.filename}: {error.strerror}") from None

    def _log_in(self, pin: bytes, *, is_in_doubt: bool) -> None:
        module, token = self.module, self.token
        slots = labelled_slots(module, token)
        if len(slots) != 1:
            raise SessionError(f"the module has {len(slots) or 'no'} tokens labelled {token!r}")
        info = module.token_info(slots[0])
        if is_in_doubt and info.flags & TokenFlag.USER_PIN_COUNT_LOW:
            raise SessionError(f"token {token!r} timed out and counts a wrong PIN: rewrite the PIN file to try again")
        if info.flags & TokenFlag.USER_PIN_FINAL_TRY:
            raise SessionError(f"one more wrong PIN locks token {token!r}, so none is tried: log in with another tool")
        self.model = f"{info.maker} {info.model}".strip()
        self._slot = slots[0]
        self.handle = module.open_session(self._slot)
        try:
            module.login(self.handle, CKU.USER, pin)
        except Pkcs11Error as error:
            if error.code in _PIN_ERRORS:
                raise WrongPin from None
            if error.code == CKR.PIN_LOCKED:
                raise SessionError(f"token {token!r} is locked: its security officer must reset the PIN") from None
            raise

    def replace_handle(self) -> None:
        """Continues in a new PKCS #11 session. The old one stays open, and so keeps the login."""
        self.handle = self.module.open_session(self._slot)

    def find_keys(self, label: str) -> Sequence[int]:
        """Returns the handles of the AES keys with this label."""
        labelled: Template = ((CKA.CLASS, CKO.SECRET_KEY), (CKA.LABEL, label.encode()))
        keys = self.module.find_objects(self.handle, (*labelled, (CKA.KEY_TYPE, CKK.AES)))
        return keys or self.module.find_objects(self.handle, labelled)  # NetHSM lists AES keys as generic secrets.

    def has_flag(self, key: int, attribute: int) -> bool:
        [value] = self.module.attributes(self.handle, key, [attribute])
        return any(value or b"")

    def reveals(self, key: int) -> bool:
        """Whether the key isn't marked sensitive, or the token returns its value all the same."""
        with suppress(Pkcs11Error):  # Modules refuse with various codes.
            if self.has_flag(key, CKA.VALUE):
                return True
        return not self.has_flag(key, CKA.SENSITIVE)

    def cbc(self, key: int, iv: bytes, content: bytes, *, encrypts: bool) -> bytes:
        """Encrypts or decrypts whole blocks with AES-CBC, without padding."""
        result = self.module.run_cipher(self.handle, key, content, Mechanisms.cbc(iv), encrypts=encrypts)
        if len(result) != len(content):
            raise SessionError(f"token {self.token!r} returned {len(result)} bytes of AES-CBC for {len(content)}")
        return result


def _read_pin(path: str) -> bytes:
    try:
        line = read_text(read_file(path), lenient=True).partition("\n")[0]  # Later lines may have any encoding.
    except OSError as error:
        raise PinUnreadable(f"{path}: the PIN file can't be read: {error.strerror}") from None
    # These errors aren't permanent: an editor may be rewriting the file.
    if "\N{REPLACEMENT CHARACTER}" in line:
        raise SessionError(f"{path}: the PIN is neither UTF-8 nor UTF-16: save the file as UTF-8")
    if not 0 < len(pin := line.encode()) <= PIN_BYTES_MAX:
        raise SessionError(f"{path}: the first line must be a PIN of 1 to {PIN_BYTES_MAX} bytes")
    return pin
