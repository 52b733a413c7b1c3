"""An application's side of p11-kit's RPC, for tests that run without p11-kit.

with application(credentials) as app:
    session = app.log_in()
    public, private = app.generate_pair(session)
"""

import re
import socket
import struct
import threading
from contextlib import contextmanager

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.client.hsm.pkcs11.rpc import CALLS, Length
from keycluster.client.hsm.pkcs11.server import Server
from keycluster.cluster.wire.pkcs11 import CKA, CKM, CKR
from tests.support.node.hsm.applications import PASSWORD

BY_NAME = {call.name: call for call in CALLS.values()}
P256 = bytes.fromhex("06082a8648ce3d030107")
NUMBERS = (CKA.CLASS, CKA.KEY_TYPE, CKA.MODULUS_BITS, CKA.VALUE_LEN)


class Failed(Exception):
    """A call returned an error. The argument is its `CKR`."""


def string(value):
    return struct.pack(">I", len(value)) + value


def encode_request(name, arguments, version=2):
    """Returns the body of a request. A mechanism is its number, or a tuple of its number and its parameters."""
    call = BY_NAME[name]
    body = struct.pack(">I", call.number) + string(call.request.encode())
    for kind, value in zip(re.findall("[af]?.", call.request), arguments, strict=True):
        body += _mechanism(value, version) if kind == "M" else _ENCODERS[kind](value)
    return body


def _field(value):
    return string(value) if isinstance(value, bytes) else struct.pack(">Q", value)


def _mechanism(value, version):
    number, *parameters = value if isinstance(value, tuple) else (value,)
    with_parameters, without = (b"\1", b"") if version == 2 else (b"", b"\xff" * 4)
    flag = with_parameters if parameters else without
    return struct.pack(">I", number) + flag + b"".join(map(_field, parameters))


def _attribute(attribute, value):
    if attribute == CKA.DESTROYABLE:  # p11-kit doesn't know that it is a boolean.
        value = bytes([value])
    if isinstance(value, tuple):
        return struct.pack(f">IBII{len(value)}Q", attribute, 1, 8 * len(value), len(value), *value)
    if isinstance(value, bool):
        return struct.pack(">IBI?", attribute, 1, 1, value)
    return struct.pack(">IBI", attribute, 1, len(value) if isinstance(value, bytes) else 8) + _field(value)


_ENCODERS = {
    "u": _field,
    "y": lambda value: bytes([value]),
    "ay": lambda value: b"\1" + string(value),
    "fy": lambda size: struct.pack(">I", size or 0),
    "fu": lambda size: struct.pack(">I", size or 0),
    "aA": lambda template: struct.pack(">I", len(template)) + b"".join(_attribute(*each) for each in template.items()),
    "fA": lambda types: struct.pack(">I", len(types)) + b"".join(struct.pack(">II", each, 4096) for each in types),
}


class Application:
    def __init__(self, stream, warnings):
        self._stream = stream
        self.warnings = warnings

    def _take(self, layout):
        return struct.unpack(f">{layout}", self._stream.read(struct.calcsize(f">{layout}")))

    def _string(self):
        return self._stream.read(*self._take("I"))

    def _attribute(self):
        attribute, is_valid = self._take("I?")
        if not is_valid:
            return None
        [size] = self._take("I")
        if attribute == CKA.ALLOWED_MECHANISMS:
            return self._take(f"{self._take('I')[0]}Q")
        if attribute in NUMBERS:
            return self._take("Q")[0]
        return self._take("?")[0] if size == 1 else self._string()

    def _value(self, kind):
        if kind in "uv":
            return self._take("Q" if kind == "u" else "H")[0]
        if kind == "s":
            return self._string()
        if kind == "aA":
            return [self._attribute() for _ in range(*self._take("I"))]
        is_present, count = self._take("?I")
        if not is_present:
            return Length(count)
        return self._stream.read(count) if kind == "ay" else list(self._take(f"{count}Q"))

    def send(self, body, tag=7):
        self._stream.write(struct.pack(">III", tag, 4, len(body)) + b"name" + body)
        self._stream.flush()

    def receive(self):
        """Returns a response's tag and values. A single value is returned alone."""
        tag, _, _, number = self._take("IIII")
        values = [self._value(kind) for kind in re.findall("a?.", self._string().decode())]
        if number == 0:
            raise Failed(CKR(values[0]))
        return tag, values[0] if len(values) == 1 else values

    def __getattr__(self, name):
        def call(*arguments):
            self.send(encode_request(name, arguments))
            return self.receive()[1]

        return call

    def code(self, name, *arguments):
        try:
            getattr(self, name)(*arguments)
        except Failed as failure:
            return failure.args[0]
        return CKR.OK

    def log_in(self, user="alice"):
        session = self.open_session(0, 6)
        self.login(session, 1, f"{user}:{PASSWORD}".encode())
        return session

    def generate_pair(self, session, **private):
        private = {CKA.TOKEN: True} | {CKA[name]: value for name, value in private.items()}
        public = {CKA.TOKEN: private[CKA.TOKEN], CKA.EC_PARAMS: P256}
        return self.generate_key_pair(session, CKM.EC_KEY_PAIR_GEN, public, private)

    def signature(self, session, key, data=b"message", mechanism=CKM.ECDSA_SHA256):
        self.sign_init(session, mechanism, key)
        return self.sign(session, data, 512)

    def find(self, session, template):
        self.find_objects_init(session, template)
        found = self.find_objects(session, 100)
        self.find_objects_final(session)
        return found


@contextmanager
def application(credentials, **options):
    """Yields an application whose library runs in a thread. On exit it disconnects, as a program that crashes does."""
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    warnings = []
    with (
        HsmClient(read_credentials(credentials)) as client,
        theirs,
        theirs.makefile("rb") as source,
    ):
        server = Server(client, "token", send=theirs.sendall, warn=warnings.append, **options)
        thread = threading.Thread(target=server.run, args=(source,))
        thread.start()
        try:
            with ours, ours.makefile("rwb") as stream:
                ours.sendall(b"\2")
                assert stream.read(1) == b"\0"
                yield Application(stream, warnings)
        finally:
            thread.join()
