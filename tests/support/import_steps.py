"""Steps that the tests of imported key material share."""

import pytest

from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.types import SECOND
from keycluster.node.kms.upkeep.maintenance import Maintenance
from tests.support.applying_context import NODE


def now(region) -> float:
    return region.machine.time / SECOND


def maintain(region) -> None:
    machine = region.machine
    machine.ok(Tick(), caller=machine.region_speaks)
    maintenance = Maintenance(
        node=NODE, consensus=region.consensus, keyring=region.keyring, entropy=region.context.entropy
    )
    for body in maintenance.due():
        machine.ok(body, caller=machine.region_speaks)
    assert maintenance.due() == []
    region.context.clear()


def refuses(region, error, key, material, parameters=None, **members) -> None:
    """Asserts that the import fails with this error and leaves the key unchanged."""
    parameters = parameters or region.parameters(key)
    before = region.machine.key(key)
    with pytest.raises(error):
        region.put(key, material, parameters, **members)
    assert region.machine.key(key) == before
