"""An HSM cluster that serves KMIP, with client certificates and request builders.

async with kmip_cluster(tmp_path) as cluster:
    files = cluster.certify("kmip/db")
    await in_thread(use_it, files, cluster.port(0))
"""

import socket
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import trio
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)

from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.kmip.fields import Fields
from keycluster.node.hsm.kmip.messages import Response, read_request, write_version
from keycluster.node.hsm.kmip.spec import Algorithm, ObjectType, Operation, ResultReason, Tag, UsageMask
from keycluster.node.hsm.kmip.ttlv import (
    Item,
    decode,
    encode,
    enumeration,
    integer,
    item_bytes,
    structure,
    text,
)
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.log_files import LogEntry, read_frames
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.virtual_time import unused_address

ACTIVE_KEYS_OF = ("vcenter",)


class Files(NamedTuple):
    """The PEM files that configure a client."""

    certificate: str
    key: str
    ca: str

    def context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        context.load_cert_chain(self.certificate, self.key)
        return context


class KmipCluster:
    def __init__(self, cluster: HsmCluster, folder: Path) -> None:
        self.hsm = cluster
        self._folder = folder

    def port(self, place: int) -> int:
        kmip = self.hsm.configs[place].kmip
        assert kmip is not None
        return int(kmip.listen.rpartition(":")[2])

    async def log(self, place: int) -> list[LogEntry]:
        """Returns the entries of the member's own log."""
        _, content, _, _ = await self.hsm.running[place].log.read("", 0)
        return [entry for frame in read_frames(content) for entry in frame.entries]

    def certify(self, name: str) -> Files:
        """Issues a client certificate from the tenant's CA and writes it to files."""
        identity = self.hsm.new_client(name)
        files = Files(*(str(self._folder / f"{name.replace('/', '-')}-{part}.pem") for part in Files._fields))
        private_key = load_der_private_key(identity.private_key, None)
        Path(files.certificate).write_text(to_pem(identity.certificate))
        Path(files.key).write_bytes(private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        Path(files.ca).write_text(to_pem(self.hsm.tenant_ca))
        return files


@asynccontextmanager
async def kmip_cluster(
    folder: Path, *, token_kind: TokenKind = TokenKind.SOFTWARE, azs: Sequence[str] = ("a", "b")
) -> AsyncIterator[KmipCluster]:
    """One member for each of `azs`, which all serve KMIP. `a2` is a second member in AZ `a`."""
    async with hsm_cluster(folder, azs=(), token_kind=token_kind) as cluster:
        for az in azs:
            address = unused_address()
            listener = ListenerConfig(address, address, tls=True, connections_max=16)
            await cluster.add(az[0], name=f"hsm-{az}", kmip=listener, active_keys_of=ACTIVE_KEYS_OF)
        await cluster.until_all_serve()
        yield KmipCluster(cluster, folder)


async def in_thread(work: Callable[..., Any], *arguments: Any) -> Any:
    """Runs a blocking client, under a deadline."""
    with trio.fail_after(60):
        return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=True)


def attribute(name: str, value: Item, *, index: int | None = None) -> Item:
    """Builds an attribute for a request. The tag of `value` is ignored."""
    return structure(
        Tag.ATTRIBUTE,
        text(Tag.ATTRIBUTE_NAME, name),
        None if index is None else integer(Tag.ATTRIBUTE_INDEX, index),
        Item(Tag.ATTRIBUTE_VALUE, value.kind, value.value),
    )


def request(
    *operations: tuple[int, Sequence[Item]], version: tuple[int, int] = (1, 1), header: Sequence[Item] = ()
) -> bytes:
    """Encodes one batch of operations, each given with its payload's fields."""
    items = (
        structure(Tag.BATCH_ITEM, enumeration(Tag.OPERATION, operation), structure(Tag.REQUEST_PAYLOAD, *fields))
        for operation, fields in operations
    )
    count = integer(Tag.BATCH_COUNT, len(operations))
    return encode(
        structure(Tag.REQUEST_MESSAGE, structure(Tag.REQUEST_HEADER, write_version(version), *header, count), *items)
    )


AES_256 = (
    attribute("Cryptographic Algorithm", enumeration(0, Algorithm.AES)),
    attribute("Cryptographic Usage Mask", integer(0, UsageMask.ENCRYPT | UsageMask.DECRYPT)),
    attribute("Cryptographic Length", integer(0, 256)),
)


def create(*attributes: Item) -> tuple[int, tuple[Item, ...]]:
    """Returns an operation that creates an AES key with these attributes."""
    template = structure(Tag.TEMPLATE_ATTRIBUTE, *AES_256, *attributes)
    return Operation.CREATE, (enumeration(Tag.OBJECT_TYPE, ObjectType.SYMMETRIC_KEY), template)


def named(uid: str) -> Item:
    return text(Tag.UNIQUE_IDENTIFIER, uid)


def answers(message: Item | None) -> list[tuple[ResultReason | None, tuple[Item, ...]]]:
    """Returns each operation's failure reason (None on success) and payload."""
    assert message is not None
    found = []
    for item in Fields(message).all(Tag.BATCH_ITEM):
        fields = Fields(item)
        payload = fields.one(Tag.RESPONSE_PAYLOAD)
        reason = fields.enumeration(Tag.RESULT_REASON, ResultReason)
        found.append((reason, payload.value if payload is not None and isinstance(payload.value, tuple) else ()))
    return found


def name(value: str) -> Item:
    return attribute("Name", structure(0, text(Tag.NAME_VALUE, value), enumeration(Tag.NAME_TYPE, 1)))


async def call(node: HsmNode, operation: int, fields: Sequence[Item] = ()) -> Response:
    """Runs one KMIP 1.4 operation on a member, without a socket."""
    message = decode(request((operation, fields), version=(1, 4)))
    [answer] = await node.kmip.carry_out(KmipClient("kmip/db", "db"), read_request(message))
    return answer


class RawClient:
    """A blocking client that sends raw bytes."""

    def __init__(self, files: Files, port: int, context: ssl.SSLContext | None = None) -> None:
        plain = socket.create_connection(("127.0.0.1", port), timeout=20)
        self._socket = (context or files.context()).wrap_socket(plain, server_hostname="127.0.0.1")

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, content: bytes) -> None:
        self._socket.sendall(content)

    def receive(self) -> Item | None:
        """Returns the next response, or None once the connection is closed."""
        header = self._exactly(8)
        return decode(header + self._exactly(item_bytes(header) - 8)) if header else None

    def ask(self, content: bytes) -> Item | None:
        self.send(content)
        return self.receive()

    def receive_some(self, count_max: int) -> bytes:
        return self._socket.recv(count_max)

    def _exactly(self, count: int) -> bytes:
        content = b""
        while len(content) < count:
            received = self._socket.recv(count - len(content))
            if not received:
                return b""
            content += received
        return content
