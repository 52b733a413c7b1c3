"""Implements the PKCS #11 functions, and presents one crypto user's objects in an HSM cluster as a single token.

Each public method is named after the PKCS #11 function that it implements. The method takes the arguments that
`rpc.CALLS` lists, and returns the function's output values. It may raise `Pkcs11Error`, or an error of `HsmClient`,
which `error_for` translates to a PKCS #11 error.
"""

import hmac
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from keycluster.client.hsm.client import HsmClient, HsmUnavailable
from keycluster.client.hsm.pkcs11 import operations
from keycluster.client.hsm.pkcs11.attributes import Pkcs11Object, number
from keycluster.client.hsm.pkcs11.mechanisms import MECHANISMS, RequestedMechanism, mechanism_info, spec_for
from keycluster.client.hsm.pkcs11.objects import ObjectTable
from keycluster.client.hsm.pkcs11.operations import ActiveOperation, WholeInput
from keycluster.client.hsm.pkcs11.rpc import HANDSHAKE, Length, value_bytes
from keycluster.client.hsm.pkcs11.types import Pkcs11Error, Steps, Template, Value
from keycluster.cluster.wire.hsm import PASSWORD_CHARS_MIN, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import UseKey
from keycluster.cluster.wire.pkcs11 import CKA, CKF, CKK, CKO, CKR, CKU, UNAVAILABLE, SessionFlag, SlotFlag, TokenFlag

SLOT: Final = 0
SESSIONS_MAX: Final = 4_096
RANDOM_BYTES_MAX: Final = 1 << 20
LABEL_BYTES_MAX: Final = 32
PASSWORD_CHARS_MAX: Final = 128
PIN_BYTES_MAX: Final = 255

BLOCKING: Final = frozenset(
    {
        *("finalize", "close_session", "close_all_sessions", "set_pin", "login", "logout", "find_objects_init"),
        *("create_object", "copy_object", "destroy_object", "set_attribute_value"),
        *("generate_key", "generate_key_pair", "derive_key", "generate_random"),
    }
)
"""The methods that may wait for an HSM. The others return immediately, some with a `PendingUse`."""

_MANUFACTURER: Final = "Keycluster"
_VERSION: Final = (1, 0)
_SLOT_FLAGS: Final = SlotFlag.TOKEN_PRESENT | SlotFlag.HW_SLOT
_TOKEN_FLAGS: Final = (
    TokenFlag.RNG | TokenFlag.LOGIN_REQUIRED | TokenFlag.USER_PIN_INITIALIZED | TokenFlag.TOKEN_INITIALIZED
)

_LOGIN_ERRORS: Final = (HsmCode.WRONG_PASSWORD, HsmCode.USER_NOT_FOUND, HsmCode.USER_LOCKED, HsmCode.SESSION_REVOKED)
_CODES: Final = {
    **dict.fromkeys(_LOGIN_ERRORS, CKR.USER_NOT_LOGGED_IN),
    HsmCode.NOT_ALLOWED: CKR.ACTION_PROHIBITED,
    HsmCode.INVALID: CKR.ARGUMENTS_BAD,
    HsmCode.KEY_NOT_FOUND: CKR.OBJECT_HANDLE_INVALID,
    HsmCode.CIPHERTEXT_INVALID: CKR.ENCRYPTED_DATA_INVALID,
    HsmCode.TOKEN_FULL: CKR.DEVICE_MEMORY,
    HsmCode.LIMIT_EXCEEDED: CKR.DEVICE_MEMORY,
    HsmCode.USAGE_NOT_ALLOWED: CKR.KEY_FUNCTION_NOT_PERMITTED,
    HsmCode.MECHANISM_INVALID: CKR.MECHANISM_PARAM_INVALID,
}
"""Maps an HSM's error codes to PKCS #11 return values. All others become CKR_DEVICE_ERROR."""

Values = Sequence[Any]


class PendingUse(NamedTuple):
    """A PKCS #11 call that is suspended until an HSM has performed the key operation `request`.

    The call dispatcher (`server.py`) sends such requests in batches. It passes each result to `finish`, which returns
    the call's output, or another `PendingUse` if the call needs a further operation.
    """

    request: UseKey
    finish: Callable[[bytes | Exception], Values | PendingUse]


class UnlistedHandle(Exception):
    """Raised for an object handle that isn't in this process's cache, but may refer to an object in the HSMs.

    The application may have got the handle in another process. So the call dispatcher (`server.py`) refreshes the cache
    (`list_objects`), and retries the call once.
    """

    def __init__(self, code: CKR) -> None:
        super().__init__(code)
        self.code = code
        """The PKCS #11 error to return if the handle is still unknown after the objects were listed again."""


@dataclass(slots=True)
class Session:
    is_writable: bool
    operations: dict[CKF, ActiveOperation] = field(default_factory=dict)
    found: list[int] | None = None
    """The remaining results of the active search."""


class Library:
    """Implements the PKCS #11 functions for one application. Calls for different sessions may run concurrently."""

    def __init__(self, client: HsmClient, label: str, aes_mechanisms: tuple[int, ...] = ()) -> None:
        self._client = client
        self._label = label
        self._objects = ObjectTable(client, aes_mechanisms)
        self._sessions: dict[int, Session] = {}
        self._session_handles = count(1)
        self._password: str | None = None
        """The logged-in user's password, or None if nobody is logged in."""
        self._pin_flags = 0
        """The token flags that show how this process's last login failed."""
        self._login_lock = threading.RLock()

    def list_objects(self) -> None:
        self._objects.refresh()

    def error_for(self, error: HsmRefusal | HsmUnavailable) -> Pkcs11Error:
        if isinstance(error, HsmUnavailable):
            return Pkcs11Error(CKR.DEVICE_ERROR, str(error))
        if error.code in _LOGIN_ERRORS:
            if error.code is not HsmCode.WRONG_PASSWORD and not error.is_revoked and self._password is not None:
                # The login stays, because the officer may unlock the user, and few applications log in twice.
                return Pkcs11Error(CKR.DEVICE_ERROR, str(error))
            self._forget_login()  # Repeating an outdated password would lock the user.
        code = _CODES.get(error.code, CKR.DEVICE_ERROR)
        return Pkcs11Error(code, "" if code is CKR.ENCRYPTED_DATA_INVALID else str(error))

    # The library, the slot and the token. None of these needs an HSM.

    def initialize(self, handshake: bytes, _has_reserved: int, _reserved: bytes) -> Values:
        if handshake != HANDSHAKE:
            raise Pkcs11Error(CKR.GENERAL_ERROR, "this version of p11-kit uses an unknown protocol")
        return ()

    def finalize(self) -> Values:
        return self.close_all_sessions(SLOT)

    def get_info(self) -> Values:
        return (2, 40), _padded(_MANUFACTURER, 32), 0, _padded("Keycluster HSM library", 32), _VERSION

    def get_slot_list(self, _with_token: int, capacity: int | None) -> Values:
        return ([SLOT] if capacity else Length(1),)

    def get_slot_info(self, slot: int) -> Values:
        _check_slot(slot)
        description = _padded(f"Keycluster HSM {self._client.credentials.cluster_id}", 64)
        return description, _padded(_MANUFACTURER, 32), _SLOT_FLAGS, _VERSION, _VERSION

    def get_token_info(self, slot: int) -> Values:
        _check_slot(slot)
        serial, sessions = self._client.credentials.cluster_id.rpartition("-")[2], list(self._sessions.values())
        return (
            *(_padded(self._label, LABEL_BYTES_MAX), _padded(_MANUFACTURER, 32), _padded("HSM cluster", 16)),
            _padded(serial, 16),
            _TOKEN_FLAGS | self._pin_flags,
            *(SESSIONS_MAX, len(sessions), SESSIONS_MAX, sum(session.is_writable for session in sessions)),
            *(PIN_BYTES_MAX, len("u:") + PASSWORD_CHARS_MIN),
            *[UNAVAILABLE] * 4,  # Total and free memory.
            *(_VERSION, _VERSION, _padded("", 16)),
        )

    def get_mechanism_list(self, slot: int, capacity: int | None) -> Values:
        _check_slot(slot)
        return (list(MECHANISMS) if (capacity or 0) >= len(MECHANISMS) else Length(len(MECHANISMS)),)

    def get_mechanism_info(self, slot: int, mechanism: int) -> Values:
        _check_slot(slot)
        return mechanism_info(mechanism)

    # Sessions and login.

    def open_session(self, slot: int, flags: int) -> Values:
        _check_slot(slot)
        if not flags & SessionFlag.SERIAL_SESSION:
            raise Pkcs11Error(CKR.SESSION_PARALLEL_NOT_SUPPORTED)
        if len(self._sessions) >= SESSIONS_MAX:
            raise Pkcs11Error(CKR.SESSION_COUNT, f"a process has at most {SESSIONS_MAX} sessions")
        handle = next(self._session_handles)
        self._sessions[handle] = Session(is_writable=bool(flags & SessionFlag.RW_SESSION))
        return (handle,)

    def close_session(self, handle: int) -> Values:
        self._session(handle)
        self._sessions.pop(handle, None)
        try:
            self._objects.destroy_session_objects(handle)
        finally:
            with self._login_lock:
                if not self._sessions:
                    self._forget_login()
        return ()

    def close_all_sessions(self, slot: int) -> Values:
        _check_slot(slot)
        self._sessions.clear()
        try:
            self._objects.destroy_session_objects(None)
        finally:
            self._forget_login()
        return ()

    def get_session_info(self, handle: int) -> Values:
        is_writable = self._session(handle).is_writable
        state = 2 * is_writable + (self._password is not None)  # CKS_RO_PUBLIC_SESSION to CKS_RW_USER_FUNCTIONS.
        return SLOT, state, SessionFlag.SERIAL_SESSION | (SessionFlag.RW_SESSION if is_writable else 0), 0

    def login(self, handle: int, user_type: int, pin: bytes) -> Values:
        self._session(handle)
        if user_type == CKU.CONTEXT_SPECIFIC:  # No key has CKA_ALWAYS_AUTHENTICATE.
            raise Pkcs11Error(CKR.OPERATION_NOT_INITIALIZED)
        if user_type != CKU.USER:
            raise Pkcs11Error(CKR.USER_TYPE_INVALID, "only CKU_USER can log in: the officer uses `keycluster hsm`")
        with self._login_lock:
            if self._password is not None:
                raise Pkcs11Error(CKR.USER_ALREADY_LOGGED_IN)
            self._log_in(self._password_in(pin, CKR.PIN_INCORRECT))
        return ()

    def logout(self, handle: int) -> Values:
        self._session(handle)
        self._require_login()
        try:
            self._objects.destroy_session_objects(None, only_private=True)
        finally:
            self._forget_login()
        return ()

    def set_pin(self, handle: int, old_pin: bytes, new_pin: bytes) -> Values:
        if not self._session(handle).is_writable:
            raise Pkcs11Error(CKR.SESSION_READ_ONLY)
        old, new = self._password_in(old_pin, CKR.PIN_INCORRECT), self._password_in(new_pin, CKR.PIN_INVALID)
        with self._login_lock:
            current = self._password
            if current is None:
                self._log_in(old)
            elif not hmac.compare_digest(old.encode(), current.encode()):
                raise Pkcs11Error(CKR.PIN_INCORRECT)
            try:
                self._client.change_password(new)
                self._password = new
            except HsmRefusal as refusal:
                if refusal.code is HsmCode.INVALID:
                    raise Pkcs11Error(CKR.PIN_LEN_RANGE, str(refusal)) from None
                if refusal.code is HsmCode.TOO_FEW_COPIES:  # It isn't durable, but it is in effect.
                    self._password = new
                raise
            finally:
                if current is None:
                    self._forget_login()
        return ()

    def _password_in(self, pin: bytes, code: CKR) -> str:
        expected = self._client.credentials.user
        try:
            user, _, password = pin.decode().partition(":")
        except UnicodeDecodeError:
            user = password = ""
        if user != expected or not 0 < len(password) <= PASSWORD_CHARS_MAX:
            raise Pkcs11Error(code, f"the PIN must have the form {expected}:PASSWORD")
        return password

    def _log_in(self, password: str) -> None:
        try:
            self._client.log_in(self._client.credentials.user, password)
        except HsmRefusal as refusal:
            if refusal.code not in _LOGIN_ERRORS:
                raise
            is_locked = refusal.code is HsmCode.USER_LOCKED
            self._pin_flags = TokenFlag.USER_PIN_LOCKED if is_locked else TokenFlag.USER_PIN_COUNT_LOW
            raise Pkcs11Error(CKR.PIN_LOCKED if is_locked else CKR.PIN_INCORRECT, str(refusal)) from None
        self._password, self._pin_flags = password, 0
        self._objects.expire()  # The members list private data objects only after a login.

    def _forget_login(self) -> None:
        with self._login_lock:
            self._password = None
            self._client.log_out()

    def _require_login(self) -> None:
        if self._password is None:
            raise Pkcs11Error(CKR.USER_NOT_LOGGED_IN)

    def _session(self, handle: int) -> Session:
        session = self._sessions.get(handle)
        if session is None:
            raise Pkcs11Error(CKR.SESSION_HANDLE_INVALID)
        return session

    # Objects.

    def _object(self, handle: int, code: CKR = CKR.OBJECT_HANDLE_INVALID) -> Pkcs11Object:
        found = self._objects.get(handle)
        if found is None:
            raise UnlistedHandle(code) if self._objects.may_be_unlisted(handle) else Pkcs11Error(code)
        if self._password is None and found.attributes[CKA.PRIVATE]:
            raise Pkcs11Error(CKR.USER_NOT_LOGGED_IN if code is CKR.KEY_HANDLE_INVALID else code)
        return found

    def _check_write(self, session: Session, attributes: Template) -> None:
        """Checks that the session may create, change or destroy an object with these attributes."""
        if attributes.get(CKA.TOKEN) and not session.is_writable:
            raise Pkcs11Error(CKR.SESSION_READ_ONLY)
        is_secret = attributes.get(CKA.CLASS) in (CKO.PRIVATE_KEY, CKO.SECRET_KEY)
        if is_secret or attributes.get(CKA.TOKEN) or attributes.get(CKA.PRIVATE):
            self._require_login()

    def create_object(self, handle: int, template: Template) -> Values:
        self._check_write(self._session(handle), template)
        return (self._objects.create(handle, template),)

    def copy_object(self, handle: int, object_handle: int, template: Template) -> Values:
        session, source = self._session(handle), self._object(object_handle)
        self._check_write(session, source.attributes | template)
        return (self._objects.copy(handle, source, template),)

    def destroy_object(self, handle: int, object_handle: int) -> Values:
        session, target = self._session(handle), self._object(object_handle)
        self._check_write(session, target.attributes)
        self._objects.destroy(handle, object_handle, target)
        return ()

    def get_object_size(self, handle: int, object_handle: int) -> Values:
        self._session(handle)
        return (sum(map(value_bytes, self._object(object_handle).attributes.values())),)

    def get_attribute_value(self, handle: int, object_handle: int, buffers: list[tuple[int, int]]) -> Values:
        self._session(handle)
        target, code = self._object(object_handle), CKR.OK
        values: list[tuple[int, Value | None]] = []
        for attribute, capacity in buffers:
            value = target.attributes.get(attribute)
            if target.is_sensitive(attribute):
                value, code = None, CKR.ATTRIBUTE_SENSITIVE
            elif value is None:
                code = CKR.ATTRIBUTE_TYPE_INVALID
            elif 0 < capacity < value_bytes(value):
                value, code = None, CKR.BUFFER_TOO_SMALL
            values.append((attribute, value))
        return values, code

    def set_attribute_value(self, handle: int, object_handle: int, template: Template) -> Values:
        session, target = self._session(handle), self._object(object_handle)
        self._check_write(session, target.attributes)
        self._objects.update(target, template)
        return ()

    def find_objects_init(self, handle: int, template: Template) -> Values:
        session = self._session(handle)
        if session.found is not None:
            raise Pkcs11Error(CKR.OPERATION_ACTIVE)
        session.found = self._objects.find(template, with_private=self._password is not None)
        return ()

    def find_objects(self, handle: int, capacity: int | None) -> Values:
        session = self._session(handle)
        if session.found is None:
            raise Pkcs11Error(CKR.OPERATION_NOT_INITIALIZED)
        page, session.found = session.found[: capacity or 0], session.found[capacity or 0 :]
        return (page,)

    def find_objects_final(self, handle: int) -> Values:
        self.find_objects(handle, 0)
        self._session(handle).found = None
        return ()

    # New keys and random bytes.

    def generate_key(self, handle: int, mechanism: RequestedMechanism | None, template: Template) -> Values:
        session, spec = self._session(handle), spec_for(mechanism, CKF.GENERATE)
        self._check_write(session, template | {CKA.PRIVATE: True})
        return (self._objects.generate_key(handle, spec.key_type, template),)

    def generate_key_pair(
        self, handle: int, mechanism: RequestedMechanism | None, public: Template, private: Template
    ) -> Values:
        session, spec = self._session(handle), spec_for(mechanism, CKF.GENERATE_KEY_PAIR)
        self._check_write(session, private | {CKA.PRIVATE: True})
        return self._objects.generate_pair(handle, spec.key_type, public, private)

    def derive_key(self, handle: int, mechanism: RequestedMechanism, key: int, template: Template) -> Values:
        session, spec = self._session(handle), spec_for(mechanism, CKF.DERIVE)
        request = operations.derivation(spec, mechanism, self._object(key, CKR.KEY_HANDLE_INVALID))
        if template.get(CKA.CLASS, CKO.SECRET_KEY) != CKO.SECRET_KEY or CKA.VALUE in template:
            raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT)
        self._check_write(session, template)
        secret = self._client.use(request.name, request.operation)
        size = number(template, CKA.VALUE_LEN) if template.get(CKA.VALUE_LEN) else len(secret)
        if size > len(secret):
            raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, f"the shared secret has only {len(secret)} bytes")
        # PKCS #11 truncates a shared secret at its leading end.
        derived: Template = {CKA.CLASS: CKO.SECRET_KEY, CKA.KEY_TYPE: CKK.GENERIC_SECRET, CKA.VALUE: secret[-size:]}
        return (self._objects.create(handle, derived | template),)

    def seed_random(self, handle: int, _seed: bytes) -> Values:
        self._session(handle)
        raise Pkcs11Error(CKR.RANDOM_SEED_NOT_SUPPORTED)

    def generate_random(self, handle: int, size: int | None) -> Values:
        self._session(handle)
        if size is None or size > RANDOM_BYTES_MAX:
            raise Pkcs11Error(CKR.ARGUMENTS_BAD)
        return (self._client.random_bytes(size),)

    # Operations.

    def _start(self, function: CKF, handle: int, mechanism: RequestedMechanism | None, key: int = 0) -> Values:
        active = self._session(handle).operations
        if mechanism is None:  # Cancels the operation, as in PKCS #11 3.0.
            if active.pop(function, None) is None:
                raise Pkcs11Error(CKR.ARGUMENTS_BAD)
            return ()
        if function in active:
            raise Pkcs11Error(CKR.OPERATION_ACTIVE)
        spec = spec_for(mechanism, function)
        if function is CKF.DIGEST:
            active[function] = ActiveOperation(operations.start_digest(spec))
        else:
            target = self._object(key, CKR.KEY_HANDLE_INVALID)
            active[function] = ActiveOperation(operations.start(function, spec, mechanism, target))
        return ()

    def _take(self, function: CKF, handle: int) -> tuple[Session, ActiveOperation]:
        """Detaches the active operation, such as signing, from a session. Returns the session and the operation.

        PKCS #11 requires that an error terminates the operation. So the caller reattaches the operation only if further
        calls may continue it.
        """
        session = self._session(handle)
        operation = session.operations.pop(function, None)
        if operation is None:
            raise Pkcs11Error(CKR.OPERATION_NOT_INITIALIZED)
        return session, operation

    def _update(self, function: CKF, handle: int, data: bytes) -> Values:
        """Implements the Update calls that take input and return no output, such as C_SignUpdate."""
        self._step(function, handle, data, 0, is_last=False)
        return ()

    def _finish(self, function: CKF, handle: int, data: bytes | None, capacity: int | None) -> Values | PendingUse:
        """Ends the session's operation with its last input. `data` is None in a Final call, such as C_SignFinal."""
        return self._step(function, handle, data, capacity, is_last=True)

    def _step(
        self, function: CKF, handle: int, data: bytes | None, capacity: int | None, *, is_last: bool
    ) -> Values | PendingUse:
        """Feeds `data` to the session's active cryptographic operation, and finishes the operation if `is_last`.

        `capacity` is the size of the application's output buffer. If that buffer is missing or too small, only the
        required length is returned, and the application can repeat the call.
        """
        session, operation = self._take(function, handle)
        operation.continue_as(is_multi_part=data is None or not is_last)
        size = operation.state.output_bytes(len(data or b""), is_last=is_last)
        if capacity is None or (capacity < size and (operation.state.is_output_size_exact or not is_last)):
            session.operations[function] = operation
            return (Length(size),)

        def respond(result: tuple[bytes, Any]) -> Values:
            output, state = result
            if len(output) > capacity:
                session.operations[function] = operation
                return (Length(len(output)),)
            if not is_last:
                session.operations[function] = ActiveOperation(state, is_multi_part=True)
            return (output,)

        return self._drive(operation.state.run(data or b"", is_last=is_last), respond)

    def _drive[T](
        self, steps: Steps[T], respond: Callable[[T], Values], result: bytes | Exception | None = None
    ) -> Values | PendingUse:
        """Runs a PKCS #11 operation until the operation needs an HSM or is finished.

        `steps` is a generator that yields requests for an HSM, and `result` is the HSM's response to the previous
        request. If the generator yields another request, that request is returned as a `PendingUse`, to be sent to an
        HSM. If the generator finishes, `respond` converts the generator's return value to the PKCS #11 call's output.
        """
        if isinstance(result, HsmRefusal) and result.code is HsmCode.KEY_NOT_FOUND:
            raise Pkcs11Error(CKR.KEY_HANDLE_INVALID, "the key was deleted, or is no longer shared with this user")
        try:
            if isinstance(result, Exception):
                request = steps.throw(result)
            else:
                request = next(steps) if result is None else steps.send(result)
        except StopIteration as end:
            return respond(end.value)
        self._require_login()
        return PendingUse(request, partial(self._drive, steps, respond))

    def digest_init(self, handle: int, mechanism: RequestedMechanism | None) -> Values:
        return self._start(CKF.DIGEST, handle, mechanism)

    def digest(self, handle: int, data: bytes, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.DIGEST, handle, data, capacity)

    def digest_update(self, handle: int, data: bytes) -> Values:
        return self._update(CKF.DIGEST, handle, data)

    def digest_final(self, handle: int, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.DIGEST, handle, None, capacity)

    def sign_init(self, handle: int, mechanism: RequestedMechanism | None, key: int) -> Values:
        return self._start(CKF.SIGN, handle, mechanism, key)

    def sign(self, handle: int, data: bytes, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.SIGN, handle, data, capacity)

    def sign_update(self, handle: int, data: bytes) -> Values:
        return self._update(CKF.SIGN, handle, data)

    def sign_final(self, handle: int, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.SIGN, handle, None, capacity)

    def verify_init(self, handle: int, mechanism: RequestedMechanism | None, key: int) -> Values:
        return self._start(CKF.VERIFY, handle, mechanism, key)

    def verify(self, handle: int, data: bytes, signature: bytes) -> Values | PendingUse:
        _, operation = self._take(CKF.VERIFY, handle)
        assert isinstance(operation.state, WholeInput)
        return self._drive(operation.state.verify(data, signature), lambda _: ())

    def verify_update(self, handle: int, data: bytes) -> Values:
        return self._update(CKF.VERIFY, handle, data)

    def verify_final(self, handle: int, signature: bytes) -> Values | PendingUse:
        return self.verify(handle, b"", signature)

    def encrypt_init(self, handle: int, mechanism: RequestedMechanism | None, key: int) -> Values:
        return self._start(CKF.ENCRYPT, handle, mechanism, key)

    def encrypt(self, handle: int, data: bytes, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.ENCRYPT, handle, data, capacity)

    def encrypt_update(self, handle: int, data: bytes, capacity: int | None) -> Values | PendingUse:
        return self._step(CKF.ENCRYPT, handle, data, capacity, is_last=False)

    def encrypt_final(self, handle: int, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.ENCRYPT, handle, None, capacity)

    def decrypt_init(self, handle: int, mechanism: RequestedMechanism | None, key: int) -> Values:
        return self._start(CKF.DECRYPT, handle, mechanism, key)

    def decrypt(self, handle: int, data: bytes, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.DECRYPT, handle, data, capacity)

    def decrypt_update(self, handle: int, data: bytes, capacity: int | None) -> Values | PendingUse:
        return self._step(CKF.DECRYPT, handle, data, capacity, is_last=False)

    def decrypt_final(self, handle: int, capacity: int | None) -> Values | PendingUse:
        return self._finish(CKF.DECRYPT, handle, None, capacity)


def _check_slot(slot: int) -> None:
    if slot != SLOT:
        raise Pkcs11Error(CKR.SLOT_ID_INVALID)


def _padded(text: str, size: int) -> bytes:
    return text.encode()[:size].ljust(size)
