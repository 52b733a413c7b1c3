"""Interfaces to the outside world: clock, entropy, disk and network (design.md, "Seams").

Code in `cluster/` and `node/` reads time, random bytes, files and sockets through these interfaces alone. The function
that wires a node passes them down, so a simulation can replace them and run the same code. The real implementations are
in `node/system/environment.py`.

Modules that only decide (`raft/`, `leases/`, `state_machine/` and others) don't use even these: they get plain values.
"""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn, Protocol, TypeAlias, TypeVar

from keycluster.cluster.key_specs import KeySpec
from keycluster.cluster.types import Instant, WallTime

if TYPE_CHECKING:
    from keycluster.cluster.crypto.key_pairs import PrivateKey, PublicKey

T = TypeVar("T")

NO_METADATA: Final[Mapping[str, str]] = MappingProxyType({})


class Clock(Protocol):
    """One node's clocks. To wait, use trio itself (`trio.sleep`, deadlines): a simulation replaces trio's clock."""

    def now(self) -> Instant:
        """Nanoseconds on CLOCK_BOOTTIME, which counts suspend. For leases and the time-outs of consensus."""
        ...

    def wall(self) -> WallTime:
        """Nanoseconds since 1970 by this machine's clock. Only cluster time may compare it with other nodes' clocks."""
        ...

    def cpu_seconds(self) -> float:
        """The CPU time that the calling thread has used."""
        ...


@dataclass(frozen=True, slots=True)
class WrapKeyPair:
    """A key pair for receiving wrapped domain keys. The `Entropy` implementation chooses the encoding."""

    private: bytes
    public: bytes

    def __repr__(self) -> str:
        return f"WrapKeyPair(public={self.public.hex()[:16]}…)"


class Entropy(Protocol):
    """Random bytes, and those operations for which `cryptography` draws random bytes by itself."""

    def random_bytes(self, count: int) -> bytes:
        """`count` bytes for keys, nonces and salts. They come from the system each time, never from a pool."""
        ...

    def jitter(self) -> random.Random:
        """A generator for election time-outs and back-off, never for anything secret."""
        ...

    def new_wrap_key_pair(self, *, hybrid: bool = False) -> WrapKeyPair:
        """A fresh key pair for `wrap`: of X25519, or a hybrid with ML-KEM-768 against quantum computers."""
        ...

    def new_private_key(self, spec: KeySpec) -> bytes:
        """This and the next three are as in `cluster/crypto/key_pairs.py`. An RSA key takes up to seconds."""
        ...

    def sign(self, key: "PrivateKey", algorithm: str, message: bytes, message_type: str) -> bytes: ...

    def encrypt(self, key: "PublicKey", algorithm: str, plaintext: bytes) -> bytes: ...

    def encapsulate(self, key: "PublicKey") -> tuple[bytes, bytes]: ...

    def wrap(self, plaintext: bytes, *, to: bytes, info: bytes) -> bytes:
        """Encrypts to the public key `to`, of either kind, by HPKE in base mode (RFC 9180), which doesn't authenticate
        the sender."""
        ...

    def unwrap(self, wrapped: bytes, *, key_pair: WrapKeyPair, info: bytes) -> bytes:
        """Returns the plaintext. Raises `WrapError`, whatever the reason."""
        ...


class WrapError(Exception):
    """A wrapped key doesn't open: wrong key, wrong info, or changed bytes. The error doesn't tell which."""


class Disk(Protocol):
    """The node's files. The methods block: call them inside `run`, or directly where they are known to be quick."""

    @property
    def vfs(self) -> str | None:
        """The SQLite VFS to open databases with; None is SQLite's default."""
        ...

    async def run(self, work: Callable[[], T]) -> T:
        """Runs blocking `work` off the event loop. Waits for its end even when cancelled.

        Calls that overlap may run in any order.
        """
        ...

    def read(self, path: Path) -> bytes | None:
        """The whole file; None if there is none."""
        ...

    def replace(self, path: Path, content: bytes) -> None:
        """Replaces the whole file atomically and durably: writes, syncs, renames, syncs the folder. Mode 0600."""
        ...

    def create(self, path: Path, content: bytes) -> None:
        """Creates the whole file at once, durably. Mode 0600.

        Raises FileExistsError if there is one, even if another process made it just now.
        """
        ...

    def write_at(self, path: Path, offset: int, content: bytes) -> None:
        """Writes a part of a file, without a sync. Creates the file if absent (0600).

        With offset 0 the file is emptied first.
        """
        ...

    def append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        """Writes at the end of a file, which is at `offset`, and syncs it.

        Offset 0 makes the file, durably. With any other, the file must still be there: raises FileNotFoundError if
        somebody has deleted it.
        """
        ...

    async def run_append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        """`append` off the event loop, for small contents that somebody waits for. One call at a time."""
        ...

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        """Up to `count` bytes; fewer at the end of the file."""
        ...

    def size(self, path: Path) -> int:
        """The file's size in bytes; 0 if there is none."""
        ...

    def free(self, folder: Path) -> int:
        """The free space for files in this folder, in bytes."""
        ...

    def capacity(self, folder: Path) -> int:
        """The size of the file system that has this folder, in bytes."""
        ...

    def rename(self, old: Path, new: Path) -> None:
        """Syncs the file, renames it over `new` and syncs the folder."""
        ...

    def remove(self, path: Path) -> None:
        """Removes the file if it is there. Durable also if an earlier process removed it."""
        ...

    def make_folder(self, path: Path) -> None:
        """Creates the folder and its parents, durably, mode 0700. What is in the folder already stays there, too."""
        ...

    def remove_folder(self, path: Path) -> None:
        """Removes the folder if it is there and empty. After a power cut it may be back."""
        ...

    def list(self, path: Path) -> list[str]:
        """The names in a folder, sorted; empty if there is no such folder."""
        ...

    def lock(self, path: Path) -> Callable[[], None]:
        """Locks the file for this process and returns the function that unlocks it. Raises `FolderInUse`.

        The lock ends with the process, however the process ends, so it can't prevent a restart.
        """
        ...


class FolderInUse(Exception):
    """Another process has locked this folder."""


class Receiver(Protocol):
    """Takes what is read from a stream, maybe in another task than the one that waits for it."""

    is_busy: bool
    """While this is set, nothing is read."""

    def take(self, content: bytes) -> None: ...

    def proceed(self) -> None:
        """Does the work that `take` has left, if any, and raises nothing. Whoever reads for many streams calls it once
        all are read. Otherwise that is left to the caller of `receive_each`."""
        ...


SendRest = Callable[[], Awaitable[None]]
"""Sends what the operating system hasn't taken at once."""


class ByteStream(Protocol):
    """A connection's stream of bytes, above TLS: authenticated and encrypted, except from `serve_plain` without TLS."""

    @property
    def peer_public_key(self) -> bytes | None:
        """The other side's public key (SubjectPublicKeyInfo, DER); None where clients show no certificate."""
        ...

    @property
    def peer_certificate(self) -> bytes | None:
        """The other side's certificate (DER); None where clients show none."""
        ...

    @property
    def peer_address(self) -> str:
        """The other side's `host:port`. For counting refusals, never for trust."""
        ...

    @property
    def tls(self) -> tuple[str, str]:
        """The version of TLS and the cipher suite, both empty without TLS. For the audit trail."""
        ...

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        """Returns once the operating system has taken all bytes. Waits, and lets other tasks run, only while its
        buffer is full.

        Only one task may send at a time. If cancelled midway, the stream is broken. Raises `trio.BrokenResourceError`.
        """
        ...

    async def receive_some(self, count_max: int) -> bytes:
        """Waits for at least one byte; empty at the end of the stream. Raises `trio.BrokenResourceError`.

        Returns up to `count_max` bytes of all that one read of the socket brought, which may be several TLS records.
        """
        ...

    def send_now(self, content: bytes) -> SendRest | None:
        """`send_all` in two parts. Returns None if all is sent. Otherwise the result must be awaited next."""
        ...

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        """Hands `receiver` what `receive_some` would return, any number of times. Raises what either of them raises.

        Returns False at the end of the stream. True: call it again once `receiver` isn't busy.
        """
        ...

    async def aclose(self) -> None:
        """Closes without waiting for the other side. Bytes sent before still arrive."""
        ...


StreamHandler = Callable[[ByteStream], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """One end's identity in TLS: its certificate, the certificates above it, and its private key."""

    certificate: bytes
    """X.509, DER."""
    private_key: bytes
    """PKCS #8, DER, unencrypted: kept in memory only."""
    chain: tuple[bytes, ...] = ()
    """Certificates above it, DER, sent along with it. They lead to the CA that the other side trusts."""

    def __repr__(self) -> str:
        return f"TlsIdentity(certificate of {len(self.certificate)} bytes)"


Trusted = bytes | tuple[bytes, ...]
"""The certificate of one CA, or those of several. DER."""

Renewable: TypeAlias = T | Callable[[], T]
"""A value, or a function that gives the present one. A server asks for each connection."""


def present(value: Renewable[T]) -> T:
    return value() if callable(value) else value


def each_of(trusted: Renewable[Trusted]) -> tuple[bytes, ...]:
    """The certificates that are trusted now."""
    certificates = trusted() if callable(trusted) else trusted
    return (certificates,) if isinstance(certificates, bytes) else certificates


@dataclass(frozen=True, slots=True)
class ServeLimits:
    """Limits of a port on connections, which hold before a client is authenticated."""

    half_open_max: int = 64
    """Connections in a TLS handshake at once. One more ends the oldest, so that quick clients are served in a flood."""
    connections_max: int = 4096
    """Connections at once, those in a handshake included. One more is closed at accept."""
    handshake_seconds: float = 5.0


DEFAULT_LIMITS = ServeLimits()


class DialError(Exception):
    """No connection: the address doesn't answer, or the wrong server does. The text says which; it has no secrets."""


class AddressReport(Protocol):
    """Receives the address of a server once it listens. Trio's `TaskStatus` is one."""

    def started(self, value: str) -> None: ...


class _AddressNotReported:
    def started(self, value: str) -> None:
        pass


ADDRESS_NOT_REPORTED: AddressReport = _AddressNotReported()


class Network(Protocol):
    """Streams between processes. Addresses are `host:port` (`[host]:port` for IPv6).

    The `serve_…` functions run until cancelled. They report the address they listen at through `task_status`; for port
    0 it has the port that the system chose. After the TLS handshake, each connection's handler runs in a task of its
    own. The stream is closed when the handler returns.

    A handler's `trio.BrokenResourceError` or `ClosedResourceError` ends its connection. Any other exception ends the
    server, because it can only be a bug.
    """

    async def dial_peer(
        self, address: str, *, identity: TlsIdentity, peer_ca: Trusted, expected_public_key: bytes
    ) -> ByteStream:
        """Connects to a node's peer port. Raises `DialError`, also if the server's key isn't `expected_public_key`.

        In TLS 1.3 the server checks our certificate only after this has returned. A refusal shows at the first receive.
        """
        ...

    async def dial_native(self, address: str, *, client_ca: bytes | None) -> ByteStream:
        """Connects to a node's native port, without a client certificate. Raises `DialError`.

        With `client_ca`, the server's certificate must be issued by that CA and name the address's host. With None
        nothing is checked, and the caller must check `peer_certificate` before it trusts any byte. A joining node does
        so by the CA's fingerprint.
        """
        ...

    async def serve_peers(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity],
        peer_ca: Renewable[Trusted],
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        """Serves TLS 1.3 and requires a client certificate of the peer CA. The handler checks whose key it has."""
        ...

    async def serve_native(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity],
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        """Serves TLS 1.3 without client certificates. Clients log in over the stream.

        A log-in is bound to the server's certificate. So the handler is called only while the identity is still the one
        that the handshake showed.
        """
        ...

    async def serve_plain(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity] | None = None,
        client_ca: bytes | None = None,
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        """Serves TLS with an `identity`, else plain TCP. Raises `ValueError` for plain TCP beyond loopback.

        TLS is 1.2 or newer here. With a `client_ca`, clients must show a certificate of that CA. In 1.2 a client may
        resume a session, whose certificate isn't checked again: the handler must look at its dates.
        """
        ...


class Helpers(Protocol):
    """Work that would keep the event loop's interpreter busy, done by another thread or process."""

    @property
    def cores(self) -> int:
        """How many of them can compute at once."""
        ...

    async def compute(self, work: Callable[[], T]) -> T:
        """For work that lets other threads run, as most of `cryptography` does. Waits for its end even when
        cancelled."""
        ...

    async def run_apart(self, module: str, question: bytes) -> bytes:
        """As `run`, but never in this process, however small the question. It goes through a pipe."""
        ...

    async def run(self, module: str, question: bytes) -> bytes:
        """The module's `answer(question)`. Raises `HelperFailed`."""
        ...

    async def run_when_idle(self, module: str, question: bytes) -> bytes:
        """As `run`, but only with processor time that nobody else wants. On a busy machine that may be none."""
        ...


class HelperFailed(Exception):
    """The other process ended without an answer. The text says how."""


class Child(Protocol):
    """A request server's process, as the member's process has started it. It is killed when that one ends."""

    @property
    def pid(self) -> int: ...

    @property
    def stream(self) -> ByteStream:
        """To the child's `Parent.stream`. Nobody else can reach it, so it may carry secrets."""
        ...

    def kill(self) -> None:
        """Does nothing if it has ended."""
        ...

    async def ended(self) -> str:
        """Returns once the process is gone, and says how it ended."""
        ...


class ProcessUsage(NamedTuple):
    """The resources that one process uses, or several together."""

    cpu_s: float = 0
    resident_bytes: float = 0
    virtual_bytes: float = 0
    open_fds: float = 0
    max_fds: float = 0


class Children(Protocol):
    """Starts the processes of one node's request servers."""

    @property
    def own_pid(self) -> int: ...

    def usage(self) -> ProcessUsage:
        """The total of all children, a few seconds old. CPU time includes children that have exited."""
        ...

    def share_memory(self, size: int) -> memoryview:
        """So many zero bytes, which every child gets as `Parent.memory`. Called once, before `start`."""
        ...

    def start(self, *, addresses: Sequence[str], takes: Callable[[], bool]) -> Child:
        """Raises OSError. While `takes` says so, the child gets its part of the connections that come to `addresses`.

        This process listens there. The child's network doesn't: its `serve_…` functions serve what is handed over.
        """
        ...


@dataclass(frozen=True, slots=True)
class Parent:
    """What a request server's process has of the member's."""

    stream: ByteStream
    memory: memoryview


class ObjectStore(Protocol):
    """Keeps the audit trail's files: a folder or a bucket. Objects are created and read, and never changed.

    `str` of it is its path or URL, for logs.
    """

    @property
    def warning(self) -> str | None:
        """What operators should know of this store although it works; None if there is nothing."""
        ...

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        """Creates the object, durably. `name` is a relative path with `/`.

        An object that is there already with the same content and metadata is as good as a new one. Raises `ObjectTaken`
        if it has others, and `ObjectStoreFailed` for whatever may pass: then nobody knows whether the object was
        created.
        """
        ...


class ObjectTaken(Exception):
    """Another object has this name."""


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object as it is in the store."""

    content: bytes
    metadata: Mapping[str, str]


class ObjectReader(Protocol):
    """Reads what an `ObjectStore` keeps. Each call ends by itself, and raises `ObjectStoreFailed` if it can't answer.

    Calls may overlap. `str` of it is its URL.
    """

    async def folders(self, prefix: str) -> Sequence[str]:
        """The parts of names between `prefix` and the next `/`, each with both. `prefix` ends with `/`."""
        ...

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        """The first names that begin with `prefix` and come after `after`, in order. Fewer than `count` are the last.

        `prefix` ends with `/`. So does the name of an object that only stands for a folder.
        """
        ...

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        """None if there is none. Raises `ObjectTooLarge`, before the content comes."""
        ...


class ObjectTooLarge(Exception):
    """The object has more bytes than the reader wants."""


class ObjectStoreFailed(Exception):
    """The store refused, was silent for too long, or can't be reached. The text says which; it has no secrets."""


class ObjectStoreUnfit(Exception):
    """This process can't use the store, now or later. The text says what to install or to set."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """A bucket of S3, or of what speaks its protocol."""

    name: str
    prefix: str = ""
    """Where in the bucket all objects go: a path without `/` at its ends."""

    def __str__(self) -> str:
        return f"s3://{self.name}/{self.prefix}".removesuffix("/")


def no_buckets(bucket: Bucket) -> NoReturn:
    """For environments without buckets."""
    raise ObjectStoreUnfit(f"{bucket} can't be reached from here")


@dataclass(frozen=True, slots=True)
class Environment:
    """All these interfaces together, as the function that wires a node passes them down."""

    clock: Clock
    entropy: Entropy
    disk: Disk
    network: Network
    helpers: Helpers
    audit_disk: Disk
    """The same files, for the audit spool: if they hang, they take no thread from the others."""
    objects_disk: Disk | None = None
    """The same files again, for a folder of delivered records, which may be on another machine. Cancelling doesn't wait
    for its work. None: `audit_disk`."""
    open_bucket: Callable[[Bucket], ObjectStore] = no_buckets
    """To deliver to it. Raises `ObjectStoreUnfit`. Doesn't connect yet."""
    read_bucket: Callable[[Bucket], ObjectReader] = no_buckets
    """The same, to read it."""
    children: Children | None = None
    """None: the node is one process, whatever its configuration says."""
