"""The process of an additional request server. Only a node starts it, through `keycluster/child.py`."""

import signal
import sys

from keycluster.node.common.daemon.packages import exclude_unused_packages


def main(release: str, *words: str) -> int:
    """Returns the exit status."""
    # A service manager may signal all of the node's processes. The member process shuts this one down gracefully.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    from keycluster.node.common.system.hardening import harden

    harden()
    exclude_unused_packages()
    from keycluster.node.common.system.installation import build_on_disk

    if build_on_disk() != release:
        print(f"keycluster: the node runs {release}, and another release is installed: restart it", file=sys.stderr)
        return 1
    return _serve(*words)


def _serve(log_level: str, log_format: str, inheritance: str) -> int:
    from keycluster.node.common.system.children import inherit, inherited_usage

    parent, network = inherit(inheritance)  # Before the slow imports: from here on this process exits with its parent.
    from dataclasses import replace

    import trio

    from keycluster.cluster.store.errors import StoreError
    from keycluster.cluster.wire.struct_types import learn_struct_types
    from keycluster.node.common.concurrency.actors import describe
    from keycluster.node.common.daemon.server_process import SWITCH_S, set_up_logging, spare_collector
    from keycluster.node.common.system.environment import real_environment
    from keycluster.node.kms.processes.run import serve_for

    set_up_logging(log_level, json=log_format == "json")
    sys.setswitchinterval(SWITCH_S)
    learn_struct_types()

    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inherited_usage(inheritance).publish)
            await serve_for(parent, replace(real_environment(), network=network), lambda _: spare_collector())
            nursery.cancel_scope.cancel()

    status = 0
    try:
        trio.run(serve)
    except* (StoreError, OSError) as group:
        print(f"keycluster: a request server stops: {describe(group)}", file=sys.stderr)
        status = 1
    return status
