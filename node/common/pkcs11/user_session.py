"""A session with a token that somebody else administers. The child processes of seals and of devices share it."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO, CKR, CKU, DEVICE_FAULTS, TokenFlag
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.common.pkcs11.module import Module, Pkcs11Error, TokenInfo
from keycluster.node.common.pkcs11.structures import Mechanisms, Template
from keycluster.node.common.pkcs11.token_files import TokenFiles

PIN_BYTES_MAX: Final = 1_024
SLOTS_NAMED_MAX: Final = 8


class SessionError(Exception):
    """The token or its key can't be used. The message is one line, and contains no secrets."""


class PinUnreadable(SessionError):
    pass


class WrongPin(SessionError):
    """The token may have counted a failed login. The message has the module's error."""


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
        self._slot, info = _find_token(module, token)
        if is_in_doubt and info.flags & TokenFlag.USER_PIN_COUNT_LOW:
            raise SessionError(f"token {token!r} timed out and counts a wrong PIN: rewrite the PIN file to try again")
        if info.flags & TokenFlag.USER_PIN_FINAL_TRY:
            raise SessionError(f"one more wrong PIN locks token {token!r}, so none is tried: log in with another tool")
        self.model = f"{info.maker} {info.model}".strip()
        self.handle = module.open_session(self._slot)
        try:
            module.login(self.handle, CKU.USER, pin)
        except Pkcs11Error as error:
            self.close()
            if error.code == CKR.PIN_LOCKED:
                advice = "its security officer must reset the PIN, but a TPM's lockout ends by itself"
                raise SessionError(f"token {token!r} is locked: {advice}") from None
            if error.code in DEVICE_FAULTS:
                raise
            # Any other code: modules report a wrong PIN as CKR_GENERAL_ERROR or CKR_USER_TYPE_INVALID too, and three
            # retries would lock the token.
            raise WrongPin(str(error)) from None

    def close(self) -> None:
        """Frees the device's sessions. An exit doesn't: a YubiHSM has 16, and keeps abandoned ones for 30 s."""
        with suppress(Pkcs11Error):
            self.module.close_all_sessions(self._slot)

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


def _find_token(module: Module, label: str) -> tuple[int, TokenInfo]:
    """Skips faulty slots: a module may also list an appliance that is down, or a card that it doesn't know."""
    matching, others = [], []
    for slot in module.slots():
        try:
            info, is_present = module.token_info(slot), module.has_token(slot)
        except Pkcs11Error as error:
            others.append(f"a slot in which {error}")
        else:
            # A NetHSM that is still locked is listed and described, but fails every login. That would count as a wrong
            # PIN, and no PIN would be tried after the unlock.
            if not is_present:
                others.append(f"{info.label!r}, which is absent or locked")
            elif info.label == label:
                matching.append((slot, info))
            elif info.label:
                others.append(repr(info.label))
    if len(matching) != 1:
        found = f", only {', '.join(others[:SLOTS_NAMED_MAX])}" if others and not matching else ""
        raise SessionError(f"the module has {len(matching) or 'no'} tokens labelled {label!r}{found}")
    return matching[0]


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
