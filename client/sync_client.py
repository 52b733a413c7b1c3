"""`SyncKeyClient`, the blocking client for Django, Flask and scripts."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Self

from keycluster.client import sync_operations
from keycluster.client.blocking import BlockingRunner
from keycluster.client.bulk import CONCURRENCY, ItemReader, Workers, check_arguments
from keycluster.client.credentials import CredentialProvider, Credentials
from keycluster.client.endpoints import Endpoints, read_endpoints
from keycluster.client.envelope.data_keys import DataKeyCacheLimits
from keycluster.client.environment import REAL, ClientEnvironment
from keycluster.client.key_client import IN_FLIGHT_MAX, TIMEOUT_SECONDS, KeyClient, RegionOperations
from keycluster.client.nodes import NodeStatistics
from keycluster.client.sync_operations import (
    SyncEnvelopeMethods,
    SyncIamOperations,
    SyncOperations,
    SyncRolesAnywhereOperations,
    SyncStsOperations,
)


class SyncRegionOperations(SyncOperations):
    """All operations as blocking methods, sent to the preferred node or to one fixed node."""

    def __init__(self, runner: BlockingRunner, select: Callable[[KeyClient], RegionOperations]) -> None:
        super().__init__(runner, select)
        self.iam = SyncIamOperations(runner, lambda client: select(client).iam)
        """IAM operations: users, roles and their policies."""
        self.rolesanywhere = SyncRolesAnywhereOperations(runner, lambda client: select(client).rolesanywhere)
        """IAM Roles Anywhere's operations: trust anchors, profiles and CRLs."""
        self.sts = SyncStsOperations(runner, lambda client: select(client).sts)
        """STS operations: the caller's identity and temporary credentials."""


class SyncKeyClient(SyncRegionOperations, SyncEnvelopeMethods):
    """A blocking client for one region, with the methods, arguments and errors of `KeyClient`.

    Create one and share it between all threads or greenlets. It connects at its first call, or on entering `with`.
    After a fork, the child process opens its own connections and starts with an empty data key cache. Ctrl-C cancels
    the current call and leaves the client usable; an interrupted write may still take effect.

    One background thread serves the connections. Files, iterables and `progress` callbacks are used only in the calling
    thread, and timeouts don't apply to them. Timeouts hold under freezegun. If something blocks the background thread,
    such as a log handler, a call ends about half a second after its timeout. Calls work in `atexit` handlers, but later
    ones raise `ClientClosed`. After gevent's monkey patching, other greenlets run while a call waits. eventlet isn't
    supported. In uWSGI's master, each call has its own thread and connection.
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
        fallback_regions: Sequence[Endpoints] = (),
        failover_regions: Sequence[Endpoints] = (),
        user_agent: str = "",
    ) -> None:
        """Takes the arguments of `KeyClient`, except `follows` and `surroundings`, and raises the same errors.

        Opens no connection and starts no thread.
        """
        # Read once: a forked worker may have changed its user or its working directory.
        connect = {
            one.ca_file: environment.connect_by(one.ca_file)
            for one in (endpoints, *fallback_regions, *failover_regions)
        }
        new_client = partial(
            KeyClient,
            endpoints,
            az=az,
            timeout=timeout,
            in_flight_max=in_flight_max,
            data_key_cache=data_key_cache,
            discover_nodes=discover_nodes,
            environment=replace(environment, connect_by=connect.__getitem__),
            fallback_regions=tuple(fallback_regions),
            failover_regions=tuple(failover_regions),
            user_agent=user_agent,
        )
        new_client()  # Checks the arguments.
        super().__init__(BlockingRunner(new_client, timeout), lambda client: client)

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
        """Creates a client from an endpoints file, like `KeyClient.from_endpoints`."""
        return cls(
            read_endpoints(path, region, credentials=credentials),
            az=az,
            timeout=timeout,
            in_flight_max=in_flight_max,
            data_key_cache=data_key_cache,
            discover_nodes=discover_nodes,
        )

    def __enter__(self) -> Self:
        try:
            self.connect()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def connect(self) -> None:
        """Connects now, so that a wrong address, access key or certificate is reported at startup. Optional."""
        self._runner.run(lambda client: client._connect())

    def close(self) -> None:
        """Closes this process's connections. Calls in flight and later calls raise `ClientClosed`. Idempotent."""
        self._runner.close()

    def at(self, node: str, *, fails_over: bool = False) -> SyncRegionOperations:
        """Returns the same operations, sent to this node. See `KeyClient.at`."""

        async def check(client: KeyClient) -> None:
            client.at(node, fails_over=fails_over)

        self._runner.run(check)
        return SyncRegionOperations(self._runner, lambda client: client.at(node, fails_over=fails_over))

    def for_account(self, account: str) -> SyncRegionOperations:
        """Returns the same operations, which read the account with this id. See `KeyClient.for_account`."""
        return SyncRegionOperations(self._runner, lambda client: client.for_account(account))

    def map[R](
        self,
        method: Callable[..., R],
        items: Iterable[Mapping[str, Any]],
        /,
        *,
        concurrency: int = CONCURRENCY,
        **common: Any,
    ) -> Iterator[R | Exception]:
        """Like `KeyClient.map`, blocking. `items` is read in the calling thread, so it may be a database cursor."""
        owner: Any = getattr(method, "__self__", None)
        # The async method of that name runs, so a subclass's override would be skipped.
        is_call = getattr(owner, "_runner", None) is self._runner and method.__globals__ is vars(sync_operations)
        check_arguments(method, concurrency, is_call=is_call)

        def new_workers(client: KeyClient) -> Workers[R]:
            return Workers(getattr(owner._select(client), method.__name__), client._region, concurrency)

        return self._runner.map(new_workers, ItemReader(common, concurrency), iter(items))

    def statistics(self) -> tuple[NodeStatistics, ...]:
        """Returns the state of each node as this process sees it, preferred nodes first."""

        async def read(client: KeyClient) -> tuple[NodeStatistics, ...]:
            return client.statistics()

        return self._runner.run(read)

    def evict_data_keys(self, key_id: str) -> int:
        """Like `KeyClient.evict_data_keys`, for this process's cache."""

        async def evict(client: KeyClient) -> int:
            return client.evict_data_keys(key_id)

        return self._runner.run(evict)
