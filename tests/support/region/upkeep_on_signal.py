"""Runs the command line with a node that does its daily work on SIGUSR1."""

import runpy
import signal

from keycluster.node.common.storage.store_upkeep import StoreUpkeep

if __name__ == "__main__":

    def listening(self, *arguments, original=StoreUpkeep.__init__):
        original(self, *arguments)
        signal.signal(signal.SIGUSR1, lambda *_: self.make_due())

    StoreUpkeep.__init__ = listening
    runpy.run_module("keycluster", run_name="__main__")
