"""A simulated region without faults, ready to serve, with whatever clients a test brings.

    def test_…():
        async def body(region: SimRegion) -> None: ...
⏎         in_region(body, seed="1")
"""

from collections.abc import Awaitable, Callable

from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.region.checks.logs import captured_logs
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.region import RegionShape, SimRegion, open_region
from keycluster.simulations.region.template import template_of
from keycluster.simulations.trace import Trace

SHAPE = RegionShape(voters=3)


def in_region[T](
    body: Callable[[SimRegion], Awaitable[T]],
    *,
    seed: str = "1",
    trace: Trace | None = None,
    release=THIS_RELEASE,
    processes: int = 1,
    archive=None,
    shape: RegionShape = SHAPE,
) -> T:
    """Starts the nodes as `release`, runs `body` once all of them serve, and returns its result."""

    async def main() -> T:
        async with open_region(seed=seed, trace=trace or Trace()) as region:
            region.release, region.processes, region.archive = release, processes, archive
            region.put_up(shape, template.files, template.client_ca, template.access_keys)
            await region.all_serve(shape)
            return await body(region)

    with captured_logs(lambda *line: None):
        template = template_of(shape, release)
        return run_deterministically(main, seed=seed)
