"""Interfaces to the outside world: clock, entropy, disk and network (design.md, "Seams").

Code in `cluster/` and `node/` accesses time, random bytes, files and sockets only through these interfaces. The
function that wires a node passes them down, so a simulation can replace them and run the same code. The production
implementations are in `node/common/system/environment.py`.

Pure decision logic (`raft/`, `leases/`, `state_machine/` and others) doesn't use even these: it gets plain values.
"""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, NoReturn, Protocol, override

from keycluster.cluster.key_specs import KeySpec
from keycluster.cluster.types import Instant, WallTime
lazy from keycluster.cluster.crypto.key_pairs import PrivateKey, PublicKey

NO_METADATA: Final[Mapping[str, str]] = frozendict()


class Clock(Protocol):
    """A node's clocks. To wait, use trio itself (`trio.sleep`, deadlines): a simulation replaces trio's clock."""

    def now(self) -> Instant:
        """Returns nanoseconds on CLOCK_BOOTTIME, which counts suspend. Used for leases and consensus timeouts."""
        ...

    def wall(self) -> WallTime:
        """Returns Unix time in nanoseconds. Only cluster time may compare it with other nodes' clocks."""
        ...

    def cpu_seconds(self) -> float:
        """The CPU time that the calling thread has used."""
        ...


@dataclass(frozen=True, slots=True)
class WrapKeyPair:
    """A key pair for receiving wrapped domain keys. The `Entropy` implementation chooses the encoding."""

    private: bytes = field(repr=False)
    public: bytes


class Entropy(Protocol):
    """A source of random bytes, and of the operations for which `cryptography` uses its own random source."""

    def random_bytes(self, count: int) -> bytes:
        """Returns `count` bytes for keys, nonces and salts, from the system each time and never from a pool."""
        ...

    def jitter(self) -> random.Random:
        """Returns a random generator for election timeouts and back-off. Never use it for secrets."""
        ...

    def new_wrap_key_pair(self, *, hybrid: bool = False) -> WrapKeyPair:
        """Generates a key pair for `wrap`: X25519, or with `hybrid` a post-quantum hybrid with ML-KEM-768."""
        ...

    def new_private_key(self, spec: KeySpec) -> bytes:
        """Generates a private key, which can take seconds for RSA.

        This method and the next three behave like the functions in `cluster/crypto/key_pairs.py`.
        """
        ...

    def sign(self, key: PrivateKey, algorithm: str, message: bytes, message_type: str) -> bytes: ...

    def encrypt(self, key: PublicKey, algorithm: str, plaintext: bytes) -> bytes: ...

    def encapsulate(self, key: PublicKey) -> tuple[bytes, bytes]: ...

    def wrap(self, plaintext: bytes, *, to: bytes, info: bytes) -> bytes:
        """Encrypts to the X25519 or hybrid public key `to` with HPKE (RFC 9180).

        This uses base mode, which doesn't authenticate the sender.
        """
        ...

    def unwrap(self, wrapped: bytes, *, key_pair: WrapKeyPair, info: bytes) -> bytes:
        """Decrypts the output of `wrap`. Raises `WrapError` on any failure."""
        ...


class WrapError(Exception):
    """Unwrapping failed because of a wrong key, wrong `info` or altered bytes. The error doesn't say which."""


class Inodes(NamedTuple):
    """Each file and directory takes one inode. Both numbers are 0 if the file system sets no limit."""

    free: int
    total: int


class HeldWal(Protocol):
    """The write-ahead log of a database that this process has open.

    While `restore` or `follow` runs, this process must neither write to the database, nor open or close it.
    """

    def is_lost(self) -> bool:
        """Whether the file was deleted or moved. Doesn't block."""
        ...

    def restore(self) -> None:
        """Durably puts a lost file back. For the process that writes the database."""
        ...

    def follow(self) -> None:
        """Switches to the file that another process has restored, if it has."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """The node's files. The methods block: call them inside `run`, or directly where they are known to be quick."""

    @property
    def vfs(self) -> str | None:
        """The SQLite VFS to open databases with; None is SQLite's default."""
        ...

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs blocking `work` off the event loop. Waits for it to finish even when cancelled.

        Concurrent calls may run in any order.
        """
        ...

    def read(self, path: Path) -> bytes | None:
        """Returns the file's content, or None if it doesn't exist."""
        ...

    def replace(self, path: Path, content: bytes) -> None:
        """Replaces the file atomically and durably: writes, syncs, renames, syncs the directory. Mode 0600."""
        ...

    def create(self, path: Path, content: bytes) -> None:
        """Creates the file with its whole content, atomically and durably. Mode 0600.

        Raises `FileExistsError` if it exists, even if another process is creating it concurrently.
        """
        ...

    def write_at(self, path: Path, offset: int, content: bytes) -> None:
        """Writes a part of a file, without a sync. Creates the file if absent (0600).

        With offset 0 the file is emptied first.
        """
        ...

    def append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        """Appends to a file whose current size is `offset`, and syncs it unless `synced` is False.

        Offset 0 creates the file, durably. With any other offset the file must still exist: this raises
        `FileNotFoundError` if it has been deleted.
        """
        ...

    async def run_append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        """Runs `append` without blocking the event loop, for small, latency-sensitive writes. One call at a time."""
        ...

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        """Reads `count` bytes at `offset`, or fewer at the end of the file."""
        ...

    def size(self, path: Path) -> int:
        """Returns the file's size in bytes, or 0 if it doesn't exist."""
        ...

    def sync(self, path: Path) -> None:
        """Makes the file's content and name durable, whichever process wrote it."""
        ...

    def evict(self, path: Path) -> None:
        """Drops the file from the kernel's cache. That releases this process's POSIX locks on it, such as SQLite's."""
        ...

    def hold_wal(self, database: Path) -> HeldWal:
        """Watches the write-ahead log of a database that this process has just read."""
        ...

    def free(self, folder: Path) -> int:
        """Returns the free space for files in this directory, in bytes."""
        ...

    def capacity(self, folder: Path) -> int:
        """Returns the size of the file system that contains this directory, in bytes."""
        ...

    def inodes(self, folder: Path) -> Inodes:
        """Returns the inodes of the file system that contains this directory."""
        ...

    def device(self, folder: Path) -> int:
        """Returns a number that is the same for the directories of one file system."""
        ...

    def rename(self, old: Path, new: Path) -> None:
        """Syncs the file, renames it over `new` and syncs the directory."""
        ...

    def remove(self, path: Path) -> None:
        """Removes the file if it exists. The removal is durable on return, even if an earlier process did it."""
        ...

    def make_folder(self, path: Path) -> None:
        """Durably creates the directory and its parents, mode 0700. Existing entries in it become durable too."""
        ...

    def remove_folder(self, path: Path) -> None:
        """Removes the directory if it exists and is empty. Not durable: it may reappear after a power cut."""
        ...

    def list(self, path: Path) -> list[str]:
        """Returns the names in a directory, sorted, or an empty list if it doesn't exist."""
        ...

    def lock(self, path: Path) -> Callable[[], None]:
        """Locks the file for this process and returns the function that unlocks it. Raises `FolderInUse`.

        The lock is released when the process exits for any reason, so it can't prevent a restart.
        """
        ...


class FolderInUse(Exception):
    """Another process has locked this directory."""


class Receiver(Protocol):
    """Consumes the bytes read from a stream. It may be called from another task than the one that waits."""

    is_busy: bool
    """Back-pressure: while this is set, nothing is read."""

    def take(self, content: bytes) -> None: ...

    def proceed(self) -> None:
        """Does any work that `take` has deferred. Must not raise.

        A task that reads many streams calls this after it has read them all. Otherwise the caller of `receive_each`
        must call it.
        """
        ...


SendRest = Callable[[], Awaitable[None]]
"""A coroutine function that sends the bytes that didn't fit into the socket's buffer."""


class ByteStream(Protocol):
    """A connection's stream of bytes, above TLS: authenticated and encrypted, except from `serve_plain` without TLS."""

    @property
    def peer_public_key(self) -> bytes | None:
        """The other side's public key (SubjectPublicKeyInfo, DER), or None if it presented no certificate."""
        ...

    @property
    def peer_certificate(self) -> bytes | None:
        """The other side's certificate (DER), or None if it presented none."""
        ...

    @property
    def peer_address(self) -> str:
        """The other side's `host:port`. Use it to count rejected requests, never for authentication."""
        ...

    @property
    def tls(self) -> tuple[str, str]:
        """The TLS version and cipher suite, for the audit trail. Both are empty without TLS."""
        ...

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        """Returns once the operating system has accepted all bytes. Yields only while its buffer is full.

        Only one task may send at a time. If cancelled midway, the stream is broken. Raises `trio.BrokenResourceError`.
        """
        ...

    async def receive_some(self, count_max: int) -> bytes:
        """Waits for at least one byte, or returns b"" at the end of the stream. Raises `trio.BrokenResourceError`.

        Returns up to `count_max` bytes from one read of the socket, which may span several TLS records.
        """
        ...

    def send_now(self, content: bytes) -> SendRest | None:
        """Sends without waiting. Returns None if all was sent, otherwise a function that must be awaited next."""
        ...

    async def receive_each(self, receiver: Receiver, count_max: int) -> bool:
        """Repeatedly passes received bytes to `receiver`. Errors of `receive_some` and of `receiver` propagate.

        Returns False at the end of the stream. If it returns True, call it again once `receiver` isn't busy.
        """
        ...

    async def aclose(self) -> None:
        """Closes without waiting for the other side. Bytes sent before still arrive."""
        ...


StreamHandler = Callable[[ByteStream], Awaitable[None]]


@dataclass(frozen=True, slots=True, repr=False)
class TlsIdentity:
    """One end's identity in TLS: its certificate, the certificates above it, and its private key."""

    certificate: bytes
    """X.509, DER."""
    private_key: bytes
    """PKCS #8, DER, unencrypted. It is kept in memory only."""
    chain: tuple[bytes, ...] = ()
    """The intermediate certificates (DER) that are sent along. They lead to a CA that the other side trusts."""


Trusted = bytes | tuple[bytes, ...]
"""One or several trusted CA certificates, in DER."""

type Renewable[T] = T | Callable[[], T]
"""A value, or a function that returns the current one. A server evaluates it for each connection."""


def present[T](value: Renewable[T]) -> T:
    return value() if callable(value) else value


def each_of(trusted: Renewable[Trusted]) -> tuple[bytes, ...]:
    """The certificates that are trusted now."""
    certificates = trusted() if callable(trusted) else trusted
    return (certificates,) if isinstance(certificates, bytes) else certificates


@dataclass(frozen=True, slots=True)
class ServeLimits:
    """A port's limits on connections. They apply before a client is authenticated."""

    half_open_max: int = 64
    """The limit on concurrent TLS handshakes. A new one evicts the oldest of the source that has the most."""
    connections_max: int = 4096
    """The limit on open connections, including those in a handshake. Further ones are closed on accept."""
    handshake_seconds: float = 5.0
    """The time allowed until the ClientHello has its response, and then again for the rest of the handshake."""


DEFAULT_LIMITS = ServeLimits()


class DialError(Exception):
    """A connection failed: no response, or the wrong server. The message says which, and contains no secrets."""


class AddressReport(Protocol):
    """Receives the address of a server once it listens. Trio's `TaskStatus` is one."""

    def started(self, value: str) -> None: ...


class _AddressNotReported:
    def started(self, value: str) -> None:
        pass


ADDRESS_NOT_REPORTED: AddressReport = _AddressNotReported()


class Network(Protocol):
    """Streams between processes. Addresses are `host:port` (`[host]:port` for IPv6).

    The `serve_…` functions run until cancelled. They report their listening address through `task_status`; for port 0
    it has the port that the system chose. After the TLS handshake, each connection's handler runs in its own task. The
    stream is closed when the handler returns.

    A `trio.BrokenResourceError` or `ClosedResourceError` from a handler closes its connection. Any other exception
    stops the server, because it can only be a bug.
    """

    async def dial_peer(
        self, address: str, *, identity: TlsIdentity, peer_ca: Trusted, expected_public_key: bytes
    ) -> ByteStream:
        """Connects to a node's peer port. Raises `DialError`, also if the server's key isn't `expected_public_key`.

        In TLS 1.3 the server checks our certificate only after this has returned. If it rejects the certificate, the
        first receive fails.
        """
        ...

    async def dial_native(self, address: str, *, client_ca: bytes | None) -> ByteStream:
        """Connects to a node's native port, without a client certificate. Raises `DialError`.

        With `client_ca`, the server's certificate must be issued by that CA and name the address's host. With None
        nothing is checked, and the caller must check `peer_certificate` before it trusts any byte. A joining node does
        so using the CA's fingerprint.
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
        """Serves TLS 1.3 and requires a client certificate from the peer CA. The handler must check its key."""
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

        A login is bound to the server's certificate. So the handler is called only if the identity is still the one
        that was presented in the handshake.
        """
        ...

    async def serve_plain(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity] | None = None,
        client_ca: Renewable[Trusted] | None = None,
        proxies: Sequence[str] | None = None,
        skips_proxy_header: bool = False,
        until: Callable[[], Awaitable[None]] | None = None,
        may_be_exposed: bool = False,
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        """Serves TLS with an `identity`, else plain TCP. Raises `ValueError` for plain TCP beyond loopback, unless
        it `may_be_exposed`.

        TLS is 1.2 or newer here. With a `client_ca`, clients must present a certificate from that CA. In TLS 1.2 a
        client may resume a session, whose certificate isn't checked again: the handler must check its dates.

        Connections from the IP networks in `proxies` must begin with a PROXY header, which sets their `peer_address`.
        With `skips_proxy_header`, any connection may begin with one, which is ignored.
        Once `until` returns, new connections are refused, and the open ones are still served.
        """
        ...


class Helpers(Protocol):
    """Offloads CPU-bound work from the event loop to another thread or process."""

    @property
    def cores(self) -> int:
        """The number of helpers that can compute in parallel."""
        ...

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Runs `work` in a thread, and waits for it to finish even when cancelled.

        Use this for work that releases the GIL, as most of `cryptography` does.
        """
        ...

    async def run_apart(self, module: str, question: bytes) -> bytes:
        """Like `run`, but always in another process, however small the request. The request goes through a pipe."""
        ...

    async def run(self, module: str, question: bytes) -> bytes:
        """Calls `answer(question)` in the named module and returns its result. Raises `HelperFailed`."""
        ...

    async def run_when_idle(self, module: str, question: bytes) -> bytes:
        """Like `run`, but uses only idle CPU time. On a busy machine there may be none."""
        ...


class HelperProcess(Protocol):
    """A running helper process that exchanges messages with the node. Both methods raise `HelperFailed`."""

    @property
    def is_outdated(self) -> bool:
        """Whether the node has reloaded its bucket's credentials since this process got them."""
        ...

    async def send(self, message: bytes) -> None: ...

    async def receive(self) -> bytes: ...


@dataclass(frozen=True, slots=True)
class LookupLimits:
    """The share of a node's memory for searches and reports of the audit trail. The defaults are the largest."""

    process_bytes: int = 2 << 30
    """The limit of the search process, and of each report's process."""
    reports: int = 2
    """The number of reports that are computed concurrently."""
    cache_bytes: int = 64 << 20
    """The limit on finished reports, which the node's main process caches."""


class HelperFailed(Exception):
    """A helper failed without returning a result. The message gives the cause."""


class Child(Protocol):
    """A handle on a child process that serves requests. The child is killed when the node's main process exits."""

    @property
    def pid(self) -> int: ...

    @property
    def stream(self) -> ByteStream:
        """The stream to the child's `Parent.stream`. No other process can reach it, so it may carry secrets."""
        ...

    def kill(self) -> None:
        """Kills the process. Does nothing if it has already exited."""
        ...

    async def ended(self) -> str:
        """Waits until the process has exited, and returns its exit status or signal as a string."""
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
        """Returns the total usage of all children, a few seconds old. CPU time includes those that have exited."""
        ...

    def share_memory(self, size: int) -> memoryview:
        """Allocates `size` zeroed bytes, which every child gets as `Parent.memory`. Call once, before `start`."""
        ...

    def start(self, *, addresses: Sequence[str], takes: Callable[[], bool]) -> Child:
        """Starts a child that gets a share of the connections to `addresses` while `takes()` is true.

        Only this process listens at those addresses. The child's `serve_…` functions serve the connections that are
        passed to it. Raises `OSError`.
        """
        ...


@dataclass(frozen=True, slots=True)
class Parent:
    """A child process's link to the node's main process: a stream and shared memory."""

    stream: ByteStream
    memory: memoryview


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object's content and metadata, as read from the store."""

    content: bytes
    metadata: Mapping[str, str]


class ObjectStore(Protocol):
    """A directory or a bucket, for the audit trail or the archive. Objects are never modified.

    Every call has a timeout, and raises `ObjectStoreFailed` on failure. Calls may run concurrently. `str()` gives the
    store's path or URL, for logs.
    """

    @property
    def warning(self) -> str | None:
        """A warning for operators about a weakness of this otherwise working store, or None."""
        ...

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        """Creates the object, durably and idempotently. `name` is a relative path with `/`.

        It succeeds if an object with the same content and metadata already exists. Raises `ObjectTaken` if a different
        one does, and `ObjectStoreFailed` for a possibly transient failure, after which the object may or may not exist.
        """
        ...

    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        """Lists the subdirectories of `prefix`, each as a full prefix. These and `prefix` end with `/`.

        `with_objects` adds the names of the objects directly below `prefix`.
        """
        ...

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        """Lists, in order, the first `count` names that begin with `prefix` and sort after `after`.

        A shorter result means that there are no more. `prefix` ends with `/`, and so does the name of a directory
        marker.
        """
        ...

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        """Returns the object, or None if it doesn't exist. Raises `ObjectTooLarge` before downloading it."""
        ...

    async def encryption_key(self, name: str) -> str | None:
        """Returns the id, ARN or alias of the KMS key with which the store says it has encrypted an existing object."""
        ...

    async def remove(self, name: str) -> None:
        """Removes the object if it exists. Raises `ObjectStoreFailed`, also if that isn't permitted."""
        ...


class ObjectTaken(Exception):
    """An object with this name but different content or metadata already exists."""


class ObjectTooLarge(Exception):
    """The object is larger than the reader's `bytes_max`."""


ARCHIVED: Final = "InvalidObjectState"
"""The message of `ObjectStoreFailed` for an object in cold storage."""


class ObjectStoreFailed(Exception):
    """The store rejected a request, timed out or is unreachable. The message says which, and contains no secrets."""

    is_denied = False
    """Whether the credentials lack the permission."""
    is_throttled = False
    """Whether the store asks for fewer requests, as S3 does while it scales."""


class ObjectStoreUnfit(Exception):
    """The store is misconfigured, so retrying won't help. The message names the package or setting that is needed."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """The location of a bucket in S3 or an S3-compatible store."""

    name: str
    prefix: str = ""
    """The key prefix of all objects: a path without a leading or trailing `/`."""

    @override
    def __str__(self) -> str:
        return f"s3://{self.name}/{self.prefix}".removesuffix("/")

    def below(self, name: str) -> Bucket:
        return Bucket(self.name, f"{self.prefix}/{name}".removeprefix("/"))


CA_PATHS: Final = ("AWS_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR")
_PROXIES: Final = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY")
ROUTE: Final = (*CA_PATHS, *_PROXIES, *map(str.lower, _PROXIES), "AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
"""The variables on which a connection to a bucket depends, besides its address."""
BUCKET_VARIABLES = {
    "AWS_ENDPOINT_URL_S3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "AWS_REGION": ("AWS_REGION", "AWS_DEFAULT_REGION"),
}
"""The environment variables that locate a bucket, each with its spellings in order of precedence."""


def bucket_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns those of `BUCKET_VARIABLES` that are set, in their first spelling. An `@` would mark a password."""
    values = {name: next(filter(None, map(variables.get, names)), "") for name, names in BUCKET_VARIABLES.items()}
    return {name: value for name, value in values.items() if value and "@" not in value}


def no_buckets(bucket: Bucket) -> NoReturn:
    """Raises `ObjectStoreUnfit`. The default for environments that can't access buckets."""
    raise ObjectStoreUnfit(f"{bucket} can't be reached from here")


DialHttps = Callable[[str, tuple[bytes, ...]], Awaitable[ByteStream]]
"""Connects to an HTTPS server's `host:port`, and verifies its certificate against the given CAs (DER) or, if there are
none, the operating system's. Raises `DialError`."""


async def no_https(address: str, ca_certificates: tuple[bytes, ...]) -> NoReturn:
    """Raises `DialError`. The default for environments that have no route to other services."""
    raise DialError(f"{address} can't be reached from here")


@dataclass(frozen=True, slots=True)
class Environment:
    """Bundles a node's interfaces to the outside world, such as its clock, entropy, disk and network."""

    clock: Clock
    entropy: Entropy
    disk: Disk
    network: Network
    helpers: Helpers
    audit_disk: Disk
    """A `Disk` with its own threads for the audit spool, so that a hanging spool doesn't block other disk work."""
    objects_disk: Disk | None = None
    """A `Disk` with its own threads for a directory of delivered records, which may be on another machine. Cancelling
    doesn't wait for its work. If None, `audit_disk` is used."""
    open_bucket: Callable[[Bucket], ObjectStore] = no_buckets
    """Opens a bucket, without connecting yet. Raises `ObjectStoreUnfit`."""
    archive_disk: Disk | None = None
    """Like `objects_disk`, for the archive's directory. If None, `disk` is used."""
    bucket_variables: Callable[[], Mapping[str, str]] = dict
    """Returns the current environment variables that locate the buckets. They have no credentials."""
    children: Children | None = None
    """Starts request server processes. If None, the node runs as one process regardless of its configuration."""
    dial_https: DialHttps = no_https
    """Connects to an issuer of identity tokens."""
    open_helper: Callable[[str], AbstractAsyncContextManager[HelperProcess]] | None = None
    """Runs a module as a process that can read the audit store. If None, callers can't search the trail."""
    lookup_limits: LookupLimits = field(default_factory=LookupLimits)
