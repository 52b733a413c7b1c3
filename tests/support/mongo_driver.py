"""MongoDB's client-side encryption without MongoDB.

libmongocrypt, which all drivers use, builds the key provider's requests itself. A driver only sends them and stores the
data keys, as `MongoDriver` does here.
"""

import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import bson
from pymongocrypt.options import MongoCryptOptions
from pymongocrypt.synchronous.explicit_encrypter import ExplicitEncrypter
from pymongocrypt.synchronous.state_machine import MongoCryptCallback

ALGORITHM = "AEAD_AES_256_CBC_HMAC_SHA_512-Random"
ANSWER_S_MAX = 20


class MongoDriver(MongoCryptCallback):  # type: ignore[misc]
    """A driver with its key vault in memory. Blocking."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        """`tls` is used for connections to the key provider."""
        self._tls = tls
        self._vault: list[bytes] = []

    def kms_request(self, kms_context: Any) -> None:
        host, _, port = kms_context.endpoint.rpartition(":")
        plain = socket.create_connection((host, int(port)), timeout=ANSWER_S_MAX)
        with self._tls.wrap_socket(plain, server_hostname=host) as connection:
            connection.sendall(kms_context.message)
            while (wanted := kms_context.bytes_needed) > 0:
                received = connection.recv(wanted)
                assert received, "the key provider ended the connection within its answer"
                kms_context.feed(received)

    def fetch_keys(self, _filter: bytes) -> Iterator[bytes]:
        yield from self._vault

    def insert_data_key(self, data_key: bytes) -> Any:
        self._vault.append(bytes(data_key))
        return bson.decode(data_key)["_id"]

    def bson_encode(self, doc: dict[str, Any]) -> bytes:
        return bson.encode(doc)

    def collection_info(self, database: str, filter: bytes) -> bytes:
        raise NotImplementedError

    def mark_command(self, database: str, cmd: bytes) -> bytes:
        raise NotImplementedError

    def close(self) -> None:
        """There is nothing to close."""

    def make_data_key(self, provider: str, settings: dict[str, str], master_key: dict[str, Any]) -> bytes:
        """Creates a data key and returns its id. `settings` configures the provider."""
        with closing(self._encrypter(provider, settings)) as encrypter:
            return bytes(encrypter.create_data_key(provider, master_key=master_key))

    def encrypt_and_decrypt(self, provider: str, settings: dict[str, str], data_key: bytes) -> None:
        with closing(self._encrypter(provider, settings)) as encrypter:
            sealed = encrypter.encrypt(bson.encode({"v": "plain"}), ALGORITHM, key_id=data_key)
            assert b"plain" not in sealed
            assert bson.decode(encrypter.decrypt(sealed)) == {"v": "plain"}

    def _encrypter(self, provider: str, settings: dict[str, str]) -> ExplicitEncrypter:
        # In effect disables the key cache.
        return ExplicitEncrypter(self, MongoCryptOptions({provider: settings}, key_expiration_ms=1))
