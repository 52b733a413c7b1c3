"""The condition for adopting a device key. The officer checks it before the approvals, and a member after them."""

from collections.abc import Iterable, Mapping
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_device_keys import DeviceKey, DeviceKeyFound

FIND_S_MAX: Final = 60.0
"""Timeout for a member to log in to its device, and find a key."""
_SILENT: Final = DeviceKeyFound(None, "it doesn't serve, or can't be reached: start or remove it")


def agreed_key(found: Mapping[NodeId, DeviceKeyFound], members: Iterable[NodeId]) -> DeviceKey:
    """Returns the key that all members have found in their devices. Raises `HsmRefusal` if there is none."""
    results = {node: found.get(node, _SILENT) for node in members}
    key, *others = {each.key for each in results.values()}
    if key is not None and not others:
        return key
    obstacles = [f"{node}: {each.obstacle}" for node, each in results.items() if each.key is None]
    different = ["the devices have different keys", *(f"{node} has {each.key}" for node, each in results.items())]
    raise HsmRefusal(HsmCode.NOT_ENABLED, f"nothing was adopted: {'; '.join(obstacles or different)}")
