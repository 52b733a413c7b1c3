"""Runs `keycluster`, but dials some addresses through relays. The first argument maps them, as JSON."""

import json
import runpy
import sys

from keycluster.node.common.system.network import RealNetwork

if __name__ == "__main__":
    relays, dial = json.loads(sys.argv.pop(1)), RealNetwork.dial_peer
    RealNetwork.dial_peer = lambda self, address, *more, **named: dial(
        self, relays.get(address, address), *more, **named
    )
    runpy.run_module("keycluster", run_name="__main__")
