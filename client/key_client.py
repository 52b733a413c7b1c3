"""`KeyClient`, the async client for trio and asyncio.

Envelope encryption, failover and the IAM operations are imported on first use, because imports take most of a short
program's time.
"""

import inspect
import math
import os
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import cached_property, partial
from types import TracebackType
from typing import Any, Self, override

from msgspec.structs import replace

from keycluster.client.aliases import call_with_alias, needs_lookup
from keycluster.client.bulk import CONCURRENCY, AsyncResults, ItemReader, Workers, check_arguments
from keycluster.client.calls import Calls, Operation
from keycluster.client.credentials import CredentialProvider, Credentials
from keycluster.client.dry_run import CURRENT as CURRENT_DRY_RUN
from keycluster.client.endpoints import Endpoints, read_endpoints
from keycluster.client.envelope.format import FRAME_BYTES_DEFAULT, FRAME_BYTES_MAX_DEFAULT, Suite
from keycluster.client.envelope.regions import RegionList
from keycluster.client.environment import REAL, ClientEnvironment
from keycluster.client.nodes import NodeStatistics
from keycluster.client.operations import Operations
from keycluster.client.region import AtNode, Region
from keycluster.client.sts import StsOperations
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.frames import USER_AGENT_CHARS_MAX
from keycluster.cluster.wire.operations import Shape
lazy from keycluster.client.envelope import streams
lazy from keycluster.client.envelope.data_keys import DataKeyCache, DataKeyCacheLimits
lazy from keycluster.client.envelope.files import AnySink, AnySource
lazy from keycluster.client.envelope.results import EnvelopeResult, Progress
lazy from keycluster.client.envelope.streams import DataKeys
lazy from keycluster.client.failover import Failover
lazy from keycluster.client.iam import IamOperations
lazy from keycluster.client.renewal import RenewingRegion
lazy from keycluster.client.rolesanywhere import RolesAnywhereOperations

TIMEOUT_SECONDS = 10.0  # Covers several failovers: an election takes 1 s, a dead node's lease another.
FOR_EVER_SECONDS = 1e9  # Thirty years, in place of `math.inf`: deadlines are computed with it.
ACCOUNT_DIGITS = 12
IN_FLIGHT_MAX = 1024  # Requests on one connection; a node may allow fewer. Further calls wait in the client.


class RegionOperations(Operations):
    """All operations, sent to the preferred node or to one fixed node."""

    def __init__(self, region: Region, *, timeout: float, at: AtNode | None = None) -> None:
        self._region = region
        self._timeout = _finite(timeout)
        self._only_at = at
        self._failover: Failover | None = None
        self.sts = StsOperations(self)
        """STS operations: the caller's identity and temporary credentials."""

    @cached_property
    def iam(self) -> IamOperations:
        """IAM operations: users, roles and their policies."""
        return IamOperations(self)

    @cached_property
    def rolesanywhere(self) -> RolesAnywhereOperations:
        """IAM Roles Anywhere's operations: trust anchors, profiles and CRLs."""
        return RolesAnywhereOperations(self)

    def at(self, node: str, *, fails_over: bool = False) -> RegionOperations:
        """Returns the same operations, sent only to this node. With `fails_over`, others replace it if it fails.

        The result is valid while the client is open. Raises ValueError if the only node isn't one of the region's.
        """
        if not fails_over:
            self._region.check_name(NodeId(node))
        return self._through(AtNode(NodeId(node), fails_over))

    def _through(self, at: AtNode) -> RegionOperations:
        return RegionOperations(self._region, timeout=self._timeout, at=at)

    @override
    def _call[R](self, operation: Operation[R], request: Shape, timeout: float | None) -> Awaitable[R]:
        seconds = self._timeout if timeout is None else _finite(timeout)
        if operation.id_field and needs_lookup(operation, request):
            return call_with_alias(self, operation, request, seconds)
        if (dry_run := CURRENT_DRY_RUN.get()) is not None and dry_run.takes(operation, region := self._region.name):
            return dry_run.call(operation, request, region, partial(self.simulate_requests, timeout=seconds))
        if self._failover is not None:
            return self._failover.call(operation, request, seconds)
        return self._region.call(operation, request, timeout=seconds, at=self._only_at)

    @override
    def _claim(self) -> bytes:
        return self._region.claim()


class _AccountReads(RegionOperations):
    def __init__(self, region: Region, *, timeout: float, account: str, at: AtNode | None = None) -> None:
        if not (len(account) == ACCOUNT_DIGITS and account.isascii() and account.isdigit()):
            raise ValueError(f"an account's id has {ACCOUNT_DIGITS} digits: {account!r}")
        super().__init__(region, timeout=timeout, at=at)
        self._account = account

    @override
    def _through(self, at: AtNode) -> RegionOperations:
        return _AccountReads(self._region, timeout=self._timeout, account=self._account, at=at)

    @override
    def _call[R](self, operation: Operation[R], request: Shape, timeout: float | None) -> Awaitable[R]:
        if "/" not in operation.name:  # After an alias's lookup, the call comes here again.
            operation = replace(operation, name=f"{self._account}/{operation.name}")
        return super()._call(operation, request, timeout)


def _finite(timeout: float) -> float:
    """Caps an infinite timeout. Raises ValueError for NaN, which would never expire."""
    if math.isnan(timeout):
        raise ValueError("timeout must be a number of seconds, not NaN")
    return min(timeout, FOR_EVER_SECONDS)


def _utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:  # That exception would carry the plaintext.
        pass
    raise ValueError("plaintext contains a lone surrogate, which UTF-8 can't encode")


class KeyClient(RegionOperations):
    """An async client for one region, on trio or asyncio. Use it with `async with`, or call `open` and `aclose`.

    Any number of tasks on the event loop that opened it may call it concurrently; their requests are batched. Every
    call can be cancelled, and returns or raises within its `timeout`. If a node fails, the call fails over to another
    one. Retried writes are idempotent. To guarantee that, a write without a response is retried for at most two
    minutes, however long its `timeout` is. An error response is raised as a `KmsError`; see `keycluster.errors`.

    Key arguments accept an id, an ARN, an alias or an alias ARN. The operators' methods `promote_replica`,
    `drop_replica`, `readmit_replica`, `accept_single_copy`, `take_back_key` and `reset_key_policy` find a key in any
    account, and need its id.

    If the region has a quorum, a call that affects custody raises `ApprovalRequiredException`. Submit the officers'
    signatures with `submit_approvals`, and repeat the call on the same client, which fills in the same `claim`. To
    repeat it on another client, pass your own `claim` of 16 random bytes to both calls.

    Where bytes are expected, any buffer will do, such as a NumPy array, whose shape and type aren't kept. A `str`
    raises `TypeError`. If one of the given nodes is running, the client learns all others from it.

    With `failover_regions`, a cryptographic call fails over if all keys that it uses are multi-Region keys:

    - If a region doesn't respond, a call moves on after about 2 s, or sooner if `timeout` is short. Later calls skip
      that region while its health checks fail. If no region serves, the first one's error is raised, with the others as
      notes.
    - A disabled key, a denial or throttling never causes a failover. A client that has seen a key disabled, or a call
      denied, doesn't fail that call over in a later outage either.
    - An alias must name the same multi-Region key that the client last saw under it in its own region.
    - A region that returns is tried last until it has compared its keys with the client's other regions, or is no
      longer linked to them.
    - A region that was restored, or started from old disks, counts as unavailable until an operator confirms the
      restore. For 7 days after that, or after `region link confirm`, a call fails over if the region lacks its key,
      even if that key was deleted on purpose. The call must name the key by id or ARN, and the key must be in the
      caller's account, which a link must list. A missing alias, a ReEncrypt between two keys and a Decrypt without
      `key_id` don't fail over, because that might bypass a disabled key or a denial.

    With `fallback_regions`, only `decrypt_stream` and `decrypt_text` try other regions, after any error. If a region is
    down, a call waits for the whole `timeout`, and that region is tried last for the next 30 s. Such a client
    connects only at its first call, so it can start while its own region is down. A client with `failover_regions` can
    start as long as one region is up. Both decrypt an envelope message with the related key in the region that they
    ask, and `key_id` may name that key in any region.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        *,
        az: str | None = None,
        timeout: float = TIMEOUT_SECONDS,
        in_flight_max: int = IN_FLIGHT_MAX,
        data_key_cache: DataKeyCacheLimits | None = None,
        discover_nodes: bool = True,
        environment: ClientEnvironment = REAL,
        follows: bool = True,
        surroundings: ClientEnvironment = REAL,
        fallback_regions: Sequence[Endpoints] = (),
        failover_regions: Sequence[Endpoints] = (),
        user_agent: str = "",
    ) -> None:
        """Checks the arguments and reads the CA certificate. Opens no connection.

        - `az`: the caller's availability zone. Nodes there are preferred.
        - `timeout`: the default time limit for a call, and the limit for connecting, in seconds (10). Opening the
          client also waits up to 30 s for name resolution.
        - `in_flight_max`: the most requests in flight on one connection (1,024). Further calls wait in a queue.
          While calls time out, queued ones that have too little time left get `DeadlineExceeded` early.
        - `data_key_cache`: lets envelope encryption reuse data keys. `DataKeyCacheLimits` explains the trade-off.
        - `discover_nodes`: whether to ask the region for its current nodes. If False, only `endpoints` is used.
        - `environment`: replaces the network, randomness and clock, for simulations and tests.
        - `follows`, `surroundings`: aliases of `discover_nodes` and `environment`.
        - `fallback_regions`: more regions in which `decrypt_stream` and `decrypt_text` try a message's key, in order.
          With these, opening the client doesn't connect, so that it can start while its own region is down.
        - `failover_regions`: more regions that serve cryptographic calls on multi-Region keys, in order, while the
          earlier ones are unavailable. Opening the client needs any one region, and `timeout` covers all together.
        - `user_agent`: the `userAgent` of the calls' audit records, up to 128 characters.

        Raises OSError or ssl.SSLError if `ca_file` can't be read, ValueError if there are no nodes, a region is listed
        twice, both lists of regions are given, or `timeout` is NaN.
        """
        if not endpoints.nodes:
            raise ValueError(f"no nodes of {endpoints.region} are listed in the endpoints")
        if fallback_regions and failover_regions:
            raise ValueError("give either failover_regions, or fallback_regions, which are also tried after a denial")
        if len(user_agent) > USER_AGENT_CHARS_MAX:
            raise ValueError(f"user_agent has more than {USER_AGENT_CHARS_MAX} characters")
        if environment is REAL:
            environment = surroundings
        region = (Region if endpoints.credentials.provider is None else RenewingRegion)(
            endpoints,
            az=az,
            in_flight_max=in_flight_max,
            environment=environment,
            discover_nodes=discover_nodes and follows,
            user_agent=user_agent,
        )
        super().__init__(region, timeout=timeout)
        self._environment = environment
        self._data_keys: DataKeyCache | None = None
        if data_key_cache is not None:
            self._data_keys = DataKeyCache(data_key_cache, now=environment.machine_seconds)
        # A proxy, because a reference cycle would delay the finalisation of a client that wasn't closed.
        clients: dict[str, DataKeys] = {endpoints.region: weakref.proxy(self)}
        self._fallbacks: list[KeyClient] = []
        for other in (*fallback_regions, *failover_regions):
            if other.region in clients:
                raise ValueError(f"region {other.region} is listed twice")
            clients[other.region] = fallback = KeyClient(
                other,
                timeout=timeout,
                in_flight_max=in_flight_max,
                discover_nodes=discover_nodes and follows,
                environment=environment,
                user_agent=user_agent,
            )
            self._fallbacks.append(fallback)
        if failover_regions:
            regions = (client._region for client in (self, *self._fallbacks))
            self._failover = Failover(dict(zip(clients, regions, strict=True)))
            clients = {endpoints.region: clients[endpoints.region]}  # Its `decrypt` fails over.
        self._regions = RegionList(clients, now=environment.machine_seconds)

    @classmethod
    def from_endpoints(
        cls,
        path: str | os.PathLike[str],
        *,
        region: str | None = None,
        credentials: Credentials | CredentialProvider | None = None,
        az: str | None = None,
        timeout: float = TIMEOUT_SECONDS,
        in_flight_max: int = IN_FLIGHT_MAX,
        data_key_cache: DataKeyCacheLimits | None = None,
        discover_nodes: bool = True,
    ) -> Self:
        """Creates a client from an endpoints file, as written by `keycluster dev` and `keycluster region init`.

        `path` is the file, or a directory that contains `endpoints.json`. `region` defaults to the first one in the
        file. `credentials` replaces the file's own. Raises the errors of `read_endpoints`.
        """
        return cls(
            read_endpoints(path, region, credentials=credentials),
            az=az,
            timeout=timeout,
            in_flight_max=in_flight_max,
            data_key_cache=data_key_cache,
            discover_nodes=discover_nodes,
        )

    async def open(self) -> None:
        """Connects to the region. Use `open` and `aclose` where `async with` doesn't fit, as in startup hooks."""
        await self._open(connect=True)

    async def _open(self, *, connect: bool) -> None:
        await self._region.open(self._timeout if connect and not self._fallbacks else None)
        if self._data_keys is not None:
            self._region.start_soon(self._data_keys.drop_expired)
        try:
            for fallback in self._fallbacks:
                await fallback._open(connect=False)
            if connect and self._failover is not None:
                await self._connect()
        except BaseException:
            await self.aclose()
            raise

    async def _connect(self) -> None:
        if self._failover is not None:
            await self._failover.connect(self._timeout)
        elif not self._fallbacks:
            await self._region.connect(self._timeout)

    async def aclose(self) -> None:
        """Closes all connections. Any task on the client's event loop may call it. Idempotent."""
        self._region.check_event_loop()
        async with AsyncExitStack() as closing:
            closing.callback(self._forget_data_keys)
            closing.push_async_callback(self._region.aclose)
            for fallback in self._fallbacks:
                closing.push_async_callback(fallback.aclose)

    def _forget_data_keys(self) -> None:
        if self._data_keys is not None:
            self._data_keys.clear()

    def _cache(self) -> DataKeyCache | None:
        self._region.check_event_loop()  # A cache hit makes no call that would check it.
        return self._data_keys

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()

    def for_account(self, account: str) -> RegionOperations:
        """Returns the same operations, which read the account with this id, whatever its policies say.

        It needs an operator's access key with the scope `audit` or `all`. The account's trail shows each read.
        """
        return _AccountReads(self._region, timeout=self._timeout, account=account)

    def map[R](
        self,
        method: Callable[..., Awaitable[R]],
        items: Iterable[Mapping[str, Any]] | AsyncIterable[Mapping[str, Any]],
        /,
        *,
        concurrency: int = CONCURRENCY,
        **common: Any,
    ) -> AsyncIterator[R | Exception]:
        """Calls `method` for each item, concurrently, and yields each result or exception in the items' order.

        `method` is one of this client's operations, `encrypt_text` or `decrypt_text`. An item has the keyword arguments
        of one call, and `common` those of all: `client.map(client.encrypt, [{"plaintext": b"a"}], key_id=key)`.
        Each call has its own timeout, from its start.

        At most `concurrency` calls are in flight (512; up to 16,384), and they may execute in any order. Lower it for
        slow operations or large values. Twice as many items are read ahead, and may be executed even if the loop ends
        early. An exception from `items` is raised after the results of the earlier items. Closing the client ends the
        loop with `ClientClosed`. The text methods are limited by this process's CPU, so at most 16 run at a time.
        """
        is_call = isinstance(getattr(method, "__self__", None), Calls) and inspect.iscoroutinefunction(method)
        check_arguments(method, concurrency, is_call=is_call)
        workers = Workers(method, self._region, concurrency)
        return AsyncResults(workers, ItemReader(common, concurrency), items)

    def statistics(self) -> tuple[NodeStatistics, ...]:
        """Returns the state of each node as this client sees it, preferred nodes first."""
        return self._region.statistics()

    # Envelope encryption.

    def evict_data_keys(self, key_id: str) -> int:
        """Removes one KMS key's data keys from the `data_key_cache`, and returns their number.

        The next message under that key, or a related multi-Region key, asks the region. A call that has begun may still
        succeed, but its data key isn't cached or shared with later calls.

        Prefer the key's id or ARN. An alias isn't looked up, because the region may deny that by now. It stands for the
        keys of the cached data keys that were requested by that alias, and so for none if those have expired.
        """
        cache = self._cache()
        return 0 if cache is None else cache.evict(key_id)

    async def encrypt_stream(
        self,
        source: AnySource,
        sink: AnySink,
        *,
        key_id: str,
        encryption_context: Mapping[str, str] | None = None,
        suite: Suite = Suite.SIGNED,
        frame_bytes: int = FRAME_BYTES_DEFAULT,
        plaintext_bytes: int | None = None,
        progress: Progress | None = None,
    ) -> EnvelopeResult:
        """Encrypts a binary file of any size under a new data key, in constant memory.

        `KeyClient` also takes async files, and the byte streams of asyncio, trio and anyio.

        The output is an AWS Encryption SDK message (format version 2). `plaintext_bytes` is the file's length, if
        known. A different length raises `EnvelopeError`, and only messages of known length use the `data_key_cache`.
        `progress` is called with the number of bytes read so far. Neither file is closed. Raises the errors of
        `generate_data_key` and of the files.
        """
        return await streams.encrypt_stream(
            self,
            source,
            sink,
            key_id=key_id,
            encryption_context=encryption_context,
            suite=suite,
            frame_bytes=frame_bytes,
            plaintext_bytes=plaintext_bytes,
            progress=progress,
            cache=self._cache(),
            environment=self._environment,
        )

    async def decrypt_stream(
        self,
        source: AnySource,
        sink: AnySink,
        *,
        key_id: str | None = None,
        encryption_context: Mapping[str, str] | None = None,
        frame_bytes_max: int = FRAME_BYTES_MAX_DEFAULT,
        progress: Progress | None = None,
    ) -> EnvelopeResult:
        """Decrypts a message from `encrypt_stream` or an Encryption SDK's KMS keyring. On error, discard the output.

        Only authenticated plaintext is written, but the signature is verified last. With `key_id`, only a data key
        encrypted under that key is used. The message must have been encrypted with all pairs of `encryption_context`. A
        frame is held in memory, so frames longer than `frame_bytes_max` are rejected. Raises `EnvelopeError`, and the
        errors of `decrypt` and of the files. A multi-Region key stands for its related keys in all regions. An alias
        stands for the key that it names now, and needs no further permission.
        """
        return await streams.decrypt_stream(
            self,
            source,
            sink,
            key_id=key_id,
            encryption_context=encryption_context,
            frame_bytes_max=frame_bytes_max,
            progress=progress,
            cache=self._cache(),
            regions=self._regions,
        )

    async def encrypt_text(
        self,
        plaintext: bytes | str,
        *,
        key_id: str,
        encryption_context: Mapping[str, str] | None = None,
        suite: Suite = Suite.SIGNED,
    ) -> str:
        """Encrypts bytes into one Base64 string that includes the encrypted data key, for a column or a variable.

        A `str` is encoded as UTF-8, and another buffer gives its bytes. `decrypt_text` always returns bytes.
        """
        return await streams.encrypt_text(
            self,
            _utf8(plaintext) if isinstance(plaintext, str) else plaintext,
            key_id=key_id,
            encryption_context=encryption_context,
            suite=suite,
            cache=self._cache(),
            environment=self._environment,
        )

    async def decrypt_text(
        self, text: str | bytes, *, key_id: str | None = None, encryption_context: Mapping[str, str] | None = None
    ) -> bytes:
        """Decrypts a string from `encrypt_text`, also as bytes or with whitespace around it.

        The other arguments and the errors are those of `decrypt_stream`.
        """
        return await streams.decrypt_text(
            self, text, key_id=key_id, encryption_context=encryption_context, cache=self._cache(), regions=self._regions
        )
