"""Runs the command line with a node that does its daily work on SIGUSR1. Older releases run unchanged."""

import runpy
import signal
from contextlib import suppress

if __name__ == "__main__":
    with suppress(ImportError):
        from keycluster.node.storage.store_upkeep import StoreUpkeep

        def listening(self, *arguments, original=StoreUpkeep.__init__):
            original(self, *arguments)
            signal.signal(signal.SIGUSR1, lambda *_: self.make_due())

        StoreUpkeep.__init__ = listening
    runpy.run_module("keycluster", run_name="__main__")
