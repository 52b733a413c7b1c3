"""The worker process that loads a PKCS #11 module: `python -m keycluster.child token-worker`.

It is single-threaded, reads calls from standard input and writes responses to standard output (`messages.py`). It exits
at the end of its input, when a call times out, and after any failure of the module, so that its replacement starts with
a freshly loaded module.
"""

import signal
from collections.abc import Callable, Mapping
from typing import BinaryIO, Final

from keycluster.cluster.wire.frames import LENGTH_BYTES, frame
from keycluster.cluster.wire.pkcs11 import CKR
from keycluster.node.common.pkcs11.child import run_child
from keycluster.node.common.pkcs11.module import Module, ModuleUnfit, Pkcs11Error, labelled_slots
from keycluster.node.common.pkcs11.token_files import TokenFiles
from keycluster.node.hsm.token.interface import TokenError, TokenFailed, TokenFull
from keycluster.node.hsm.token.pkcs11.key_admin import KeyAdmin
from keycluster.node.hsm.token.pkcs11.key_user import KeyUser
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    AnyCall,
    ApplicationKeyCall,
    Call,
    CheckPins,
    DeleteKey,
    DeleteOwnKeys,
    DescribeToken,
    EndProbe,
    FindToken,
    HasMaskingKey,
    HasUnrestrictedMaskingKey,
    ListApplicationKeys,
    ListKeys,
    ListMaskingKeys,
    MakeKey,
    MakeMaskingKey,
    MakeToken,
    MakeTransportKey,
    Open,
    Operate,
    PinRefused,
    Probe,
    RandomBytes,
    Refusal,
    TakeKey,
    TakeMaskingKey,
    UseKeys,
    Wipe,
    WrapMaskingKey,
    decode_batch,
    encode,
)
from keycluster.node.hsm.token.pkcs11.objects import OpenToken, check_pins, make_token
lazy from keycluster.node.hsm.token.pkcs11.application_admin import ApplicationKeyAdmin
lazy from keycluster.node.hsm.token.pkcs11.application_user import ApplicationKeyUser
lazy from keycluster.node.hsm.token.pkcs11.probe_checks import Checks, describe

KEEPER_CALLS: Final[Mapping[type[Call], Callable[..., Answer]]] = {
    HasMaskingKey: KeyAdmin.has_masking_key,
    ListMaskingKeys: KeyAdmin.list_masking_keys,
    MakeMaskingKey: KeyAdmin.make_masking_key,
    HasUnrestrictedMaskingKey: KeyAdmin.has_unrestricted_masking_key,
    MakeTransportKey: KeyAdmin.make_transport_key,
    WrapMaskingKey: KeyAdmin.wrap_masking_key,
    TakeMaskingKey: KeyAdmin.take_masking_key,
    MakeKey: KeyAdmin.make_key,
    TakeKey: KeyAdmin.take_key,
    DeleteKey: KeyAdmin.delete_key,
    ListKeys: KeyAdmin.list_keys,
    Wipe: KeyAdmin.wipe,
    DeleteOwnKeys: KeyAdmin.delete_own_keys,
}


class Worker:
    """Executes the node's requests against a PKCS #11 module, inside a worker process.

    An `Open` request must come first, except for requests that carry the module's path themselves, such as `MakeToken`.
    """

    def __init__(self) -> None:
        self.has_failed = False
        """Whether the module has failed, so that the process must exit."""
        self._token: OpenToken | None = None
        self._keeper: KeyAdmin | None = None
        self._key_user: KeyUser | None = None
        self._application_admin: ApplicationKeyAdmin | None = None
        self._application_user: ApplicationKeyUser | None = None
        self._checks: Checks | None = None

    def forget(self, names: list[bytes]) -> None:
        if self._key_user:
            self._key_user.forget(names)
        if self._application_user:
            self._application_user.forget(names)

    def answer(self, call: AnyCall) -> Answer:
        try:
            return self._carry_out(call)
        except TokenError as error:
            self.has_failed |= isinstance(error, PinRefused)
            refused = error
        except (Pkcs11Error, ModuleUnfit) as error:
            self.has_failed = True
            is_full = isinstance(error, Pkcs11Error) and error.code == CKR.DEVICE_MEMORY
            refused = (TokenFull if is_full else TokenFailed)(str(error))
        return [Refusal(type(refused).__name__, str(refused))]

    def _carry_out(self, call: AnyCall) -> Answer:
        if isinstance(call, MakeToken | FindToken | CheckPins):
            with TokenFiles(call.label).turn():
                return _prepare(Module(call.module), call)
        if isinstance(call, Open):
            return self._open(call)
        if isinstance(call, DescribeToken | Probe | EndProbe):
            return self._probe(call)
        return self._with_open_token(call)

    def _with_open_token(self, call: AnyCall) -> Answer:
        if self._token is None or self._key_user is None:
            raise TokenFailed("the token isn't open")
        if isinstance(call, UseKeys):
            return self._key_user.use_all(call)
        if isinstance(call, Operate | ApplicationKeyCall):
            return self._with_application_keys(self._token, call)
        if isinstance(call, RandomBytes):
            return [self._token.module.random_bytes(self._token.session, call.count)]
        if self._keeper is None:
            raise TokenFailed("this process only uses keys")
        return KEEPER_CALLS[type(call)](self._keeper, call)

    def _with_application_keys(self, token: OpenToken, call: Operate | ApplicationKeyCall) -> Answer:
        if isinstance(call, Operate):
            if self._application_user is None:
                self._application_user = ApplicationKeyUser(token)
            return self._application_user.operate_all(call)
        if isinstance(call, ListApplicationKeys) and not token.application_keys():
            return []
        if self._application_admin is None:
            self._application_admin = ApplicationKeyAdmin(token)
        return self._application_admin.answer(call)

    def _probe(self, call: DescribeToken | Probe | EndProbe) -> Answer:
        if isinstance(call, DescribeToken):
            return describe(call)
        if isinstance(call, EndProbe):
            if self._checks is not None:
                self._checks.close()
            return []
        if self._checks is None:
            self._checks = Checks(call)
        return [self._checks.problem(call.check).encode()]

    def _open(self, call: Open) -> Answer:
        files = TokenFiles(call.label)
        with files.turn():  # The module scans for tokens as soon as it is loaded.
            self._token = OpenToken(Module(call.module), call, files)
        self._token.look()  # Fill the cache now: `Open` has a longer timeout than a use.
        self._key_user = KeyUser(self._token)
        if call.officer_pin:
            self._keeper = KeyAdmin(self._token)
        info = self._token.info
        return [f"{info.maker} {info.model}".strip().encode(), info.serial.encode()]


def _prepare(module: Module, call: MakeToken | FindToken | CheckPins) -> Answer:
    if isinstance(call, FindToken):
        return [b""] if labelled_slots(module, call.label) else []
    if isinstance(call, CheckPins):
        check_pins(module, call)
    else:
        make_token(module, call)
    return []


def serve(questions: BinaryIO, answers: BinaryIO) -> None:
    worker = Worker()
    while not worker.has_failed and (length := questions.read(LENGTH_BYTES)):
        batch = decode_batch(questions.read(int.from_bytes(length, "big")))
        # SIGALRM kills this process even if the module hangs and the node has already exited.
        signal.setitimer(signal.ITIMER_REAL, batch.seconds)
        worker.forget(batch.forget)
        answer = encode([worker.answer(call) for call in batch.calls])
        signal.setitimer(signal.ITIMER_REAL, 0)
        answers.write(frame(answer))
        answers.flush()


if __name__ == "__main__":
    run_child(serve)
