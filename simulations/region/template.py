"""Prebuilt regions, which are founded and joined once per shape and then copied.

Building a region takes an election, and a join and a promotion for each node: seconds of simulated time and half a
second of wall time. It is therefore done once per process, in the simulator itself with a fixed seed, and every run of
that shape starts from copies of the files. The files are always identical, so only a run's own seed determines the run.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import MappingProxyType

import trio

from keycluster.cluster.environment import StoredObject
from keycluster.cluster.types import SECOND, AccountId, NodeId
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE, Release
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.region import RegionShape, open_region
from keycluster.simulations.trace import Trace

SEED = 0
MADE_S_MAX = 120.0  # In simulated time.
MADE_BEFORE_NS = 24 * 3_600 * SECOND
"""The age of a region at the start of a run, on the region's own clocks."""


@dataclass(frozen=True, slots=True)
class Template:
    """The files and credentials of a stopped region."""

    shape: RegionShape
    release: Release  # The release that its nodes run until an upgrade.
    files: Mapping[NodeId, Mapping[Path, bytes]]
    client_ca: bytes  # DER.
    access_keys: Mapping[AccountId, AccessKeySecret]  # An operator's access key for each account.
    objects: Mapping[str, StoredObject]  # Audit records delivered so far.


@cache
def template_of(shape: RegionShape, release: Release = THIS_RELEASE) -> Template:
    """Returns a region at the newest version that `release` knows. Building a new one takes a second or two of wall
    time."""
    return run_deterministically(lambda: _make(shape, release), seed=SEED)


async def _make(shape: RegionShape, release: Release) -> Template:
    async with open_region(seed="template", trace=Trace(), wall_ns=-MADE_BEFORE_NS, site=shape.site) as region:
        with trio.fail_after(MADE_S_MAX):
            region.release = release
            first, *others = shape.members()
            await region.found(first.name, az=first.az)
            for member in others:
                await region.join(member.name, az=member.az, role=member.role)
            await region.all_serve(shape)
            await region.until(lambda: region.version() == release.versions.newest)
            await region.open_accounts()
            region.frozen.update(region.nodes)
            for node in region.nodes.values():
                node.stop()
            await region.until(lambda: not region.up())
        files = {name: MappingProxyType(node.disk.files()) for name, node in region.nodes.items()}
        return Template(
            shape=shape,
            release=release,
            files=MappingProxyType(files),
            client_ca=region.client_ca,
            access_keys=MappingProxyType(region.access_keys),
            objects=MappingProxyType(region.objects.objects),
        )
