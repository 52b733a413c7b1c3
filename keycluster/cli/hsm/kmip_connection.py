"""A KMIP 1.4 client for the CLI: one connection to one member, with one operation in each request."""

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from keycluster.cli.common.hsm_setup import CA, CERTIFICATE, KEY
from keycluster.cli.common.output import CommandFailed, failing_on
from keycluster.cli.common.text_files import read_text_file
from keycluster.node.common.settings.addresses import AddressMalformed, split_address
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed, words_of
from keycluster.node.hsm.kmip.messages import write_version
from keycluster.node.hsm.kmip.spec import Operation, ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import (
    HEADER_BYTES,
    Item,
    TtlvError,
    decode,
    encode,
    enumeration,
    integer,
    item_bytes,
    structure,
)

REQUEST_S_MAX: Final = 30.0
ADDRESS_HINT: Final = "give `advertised` from the [kmip] table of a member, and a certificate from the same cluster"


class KmipConnection:
    def __init__(self, stream: socket.socket) -> None:
        self._stream = stream
        self.server_time_s = 0
        """The member's clock at its last response."""

    def call(self, operation: Operation, *payload: Item) -> Fields:
        """Sends one KMIP request, and returns the response's payload.

        If the operation fails, raises `CommandFailed` with KMIP's Result Reason as the error code.
        """
        header = structure(Tag.REQUEST_HEADER, write_version((1, 4)), integer(Tag.BATCH_COUNT, 1))
        item = structure(
            Tag.BATCH_ITEM, enumeration(Tag.OPERATION, operation), structure(Tag.REQUEST_PAYLOAD, *payload)
        )
        deadline = time.monotonic() + REQUEST_S_MAX
        self._stream.settimeout(REQUEST_S_MAX)
        self._stream.sendall(encode(structure(Tag.REQUEST_MESSAGE, header, item)))
        start = self._receive(HEADER_BYTES, deadline)
        response = Fields(decode(start + self._receive(item_bytes(start) - HEADER_BYTES, deadline)))
        response_header = Fields(needed(response.one(Tag.RESPONSE_HEADER), Tag.RESPONSE_HEADER))
        self.server_time_s = needed(response_header.date(Tag.TIME_STAMP), Tag.TIME_STAMP)
        result = Fields(needed(response.one(Tag.BATCH_ITEM), Tag.BATCH_ITEM))
        if (reason := result.enumeration(Tag.RESULT_REASON, ResultReason)) is not None:
            message = result.text(Tag.RESULT_MESSAGE) or f"{words_of(operation)} failed"
            raise CommandFailed(message, code=words_of(reason).replace(" ", ""))
        return Fields(needed(result.one(Tag.RESPONSE_PAYLOAD), Tag.RESPONSE_PAYLOAD))

    def _receive(self, count: int, deadline: float) -> bytes:
        content = bytearray()
        while len(content) < count:
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError("timed out")
            self._stream.settimeout(left_s)
            if not (received := self._stream.recv(count - len(content))):
                raise ConnectionError("the connection was closed")
            content += received
        return bytes(content)


@contextmanager
def connect(address: str, client: Path) -> Iterator[KmipConnection]:
    """Connects to a KMIP server, using the TLS certificates and key in the directory `client`.

    Converts network and protocol errors to `CommandFailed`.
    """
    with failing_on(AddressMalformed):
        host, port = split_address(address)
    context = _tls_context(client)
    try:
        with (
            socket.create_connection((host, port), timeout=REQUEST_S_MAX) as plain,
            context.wrap_socket(plain, server_hostname=host) as stream,
        ):
            yield KmipConnection(stream)
    except ssl.SSLCertVerificationError as error:
        raise CommandFailed(f"{address} isn't trusted: {error.verify_message}", hint=ADDRESS_HINT) from None
    except (OSError, UnicodeError) as error:  # The resolver raises the latter.
        cause = getattr(error, "strerror", None) or error
        raise CommandFailed(f"no KMIP response from {address}: {cause}", hint=ADDRESS_HINT) from None
    except (TtlvError, KmipRefusal) as error:
        raise CommandFailed(f"the response of {address} isn't valid KMIP: {error}", hint=ADDRESS_HINT) from None


def _tls_context(client: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=read_text_file(client / CA, "a CA certificate"))
        context.load_cert_chain(client / CERTIFICATE, client / KEY, password=b"")  # OpenSSL would prompt otherwise.
    except OSError, TypeError, ValueError:
        raise CommandFailed(
            f"{client} needs {CA}, {CERTIFICATE} and its unencrypted {KEY}, in PEM",
            hint="`keycluster hsm kmip-cert issue` writes them",
        ) from None
    return context
