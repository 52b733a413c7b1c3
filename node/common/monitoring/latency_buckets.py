"""The buckets of the latency histograms."""

from typing import Final

BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the latency histogram's buckets. A fast response waits for one disk sync, and a write also for the
other nodes' syncs. Anything slower waited for an election or for HSMs."""
