"""Provokes the modelled errors that a real region returns only after a day, with many HSM clusters, or when it fails.

Each function yields the operations that it called, with their error codes.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, NoReturn

import pytest
import trio
from botocore import xform_name
from botocore.config import Config
from botocore.exceptions import ClientError
from botocore.session import get_session

from keycluster.cluster.schema import limits
from keycluster.cluster.schema.key_stores.records import KEY_STORES_MAX
from keycluster.cluster.schema.key_stores.stores import UpdateCustomKeyStore
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.consensus.interface import NoLeader
from tests.support.context_on_memory import REGION
from tests.support.kinds_region import KindsRegion
from tests.support.node.kms.serving.api.aws_clients import newest_region, served
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, ServingRegion
from tests.support.region.legal_calls import Members
from tests.support.region.modelled_errors import Pair
from tests.support.store_machine import CLUSTER, OTHER_CLUSTER, StoreMachine, new_store, registration
from tests.support.usual_requests import fitting_key, in_memory, usual_request


def a_day_later() -> Iterator[Pair]:
    region, operation = KindsRegion(), "ImportKeyMaterial"
    ask = in_memory(region)
    request = usual_request(ask, operation, fitting_key(ask, operation))
    region.machine.pass_time(limits.IMPORT_TOKEN_NS / SECOND)
    with pytest.raises(KmsError) as refusal:
        ask(operation, **request)
    yield operation, refusal.value.code


def with_many_clusters() -> Iterator[Pair]:
    machine = StoreMachine()
    machine.ok(registration(OTHER_CLUSTER))
    yield "CreateCustomKeyStore", machine.code(new_store(0, cluster_id=OTHER_CLUSTER))
    machine.register(OTHER_CLUSTER, azs="a")
    yield "CreateCustomKeyStore", machine.code(new_store(0, cluster_id=OTHER_CLUSTER))
    clusters = [OTHER_CLUSTER, *(CLUSTER + "a" + letter for letter in "abcdefghijklmnop"[: KEY_STORES_MAX - 1])]
    for number, cluster in enumerate(clusters):
        machine.register(cluster)
        machine.ok(new_store(number, cluster_id=cluster))
    yield "CreateCustomKeyStore", machine.code(new_store(KEY_STORES_MAX))
    first = new_store(0).custom_key_store_id
    for name, cluster in ((new_store(1).name, None), (None, clusters[1])):
        update = UpdateCustomKeyStore(custom_key_store_id=first, name=name, cluster_id=cluster, password_sealed=None)
        yield "UpdateCustomKeyStore", machine.code(update)


def cut_off(requests: dict[str, Members]) -> Iterator[Pair]:
    """Sends the requests to a node that has neither a lease nor a leader."""
    region = newest_region()

    async def unled(_command: bytes) -> NoReturn:
        raise NoLeader

    region.applied.serving = False
    region.applied.propose = unled
    for operation, code in _server_errors(region, requests):
        assert code == OPERATIONS[operation].unavailable.code, operation
        yield operation, code


def with_a_bug(requests: dict[str, Members]) -> Iterator[Pair]:
    """Sends the requests to a node whose handlers all raise an unexpected exception."""
    region = newest_region()
    for route in region.dispatch.aws_routes.values():
        route.handler = lambda *_: 1 / 0
    return _server_errors(region, requests)


def _server_errors(region: ServingRegion, requests: dict[str, Members]) -> Iterator[Pair]:
    """Sends the requests with botocore, which must see HTTP 500 in order to retry."""

    def refused(kms: Any, operation: str) -> Pair:
        with pytest.raises(ClientError) as refusal:
            getattr(kms, xform_name(operation))(**requests[operation])
        response = refusal.value.response
        assert response["ResponseMetadata"]["HTTPStatusCode"] == 500, (operation, response)
        return operation, response["Error"]["Code"]

    async def ask_all() -> list[Pair]:
        async with served(region) as url:
            kms = get_session().create_client(
                "kms",
                region_name=REGION,
                endpoint_url=url,
                aws_access_key_id=ACCESS_KEY,
                aws_secret_access_key=SECRET,
                config=Config(retries={"total_max_attempts": 1}, read_timeout=10),
            )
            return await trio.to_thread.run_sync(list, map(partial(refused, kms), requests))

    return iter(trio.run(ask_all))
