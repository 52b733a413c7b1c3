"""Searches for planted bugs, and prints each one's name, the seeds and seconds needed, and the checker that found it.

The exit status is 1 if a bug isn't found, within its seed limit, by a checker that its patch names.
It is 2 if the search can't be run.
"""

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed

from keycluster.simulations.planted.bugs import PatchMalformed, PlantedBug, all_bugs
from keycluster.simulations.planted.copies import PatchFails, package_copy
from keycluster.simulations.planted.hunt import Controls, HuntFails, HuntResult, as_text, hunt
from keycluster.simulations.shards import Shard


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="keycluster.simulations.planted", description=__doc__)
    parser.add_argument("--only", metavar="NAME", action="append", help="this bug; may be given more than once")
    parser.add_argument("--simulator", choices=("core", "region", "linked"), help="those of this one")
    parser.add_argument("--shard", type=Shard.parse, default="1/1", metavar="3/12", help="only this share of the bugs")
    parser.add_argument("--seeds-max", type=int, metavar="N", help="instead of each bug's own bound")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="bugs looked for at the same time")
    parser.add_argument("--json", action="store_true", help="a line of JSON for each bug")
    chosen = parser.parse_args(arguments)
    try:
        bugs = chosen.shard.of(_choose(chosen.only, chosen.simulator))
    except PatchMalformed as error:
        print(error, file=sys.stderr)
        return 2
    status = 0
    for found in _hunt_all(bugs, seeds_max=chosen.seeds_max, jobs=chosen.jobs):
        if isinstance(found, HuntResult):
            print(json.dumps(found.to_json()) if chosen.json else as_text(found), flush=True)
            status = max(status, 0 if found.as_expected else 1)
        else:
            print(found, file=sys.stderr, flush=True)
            status = 2
    return status


def _choose(names: Sequence[str] | None, simulator: str | None) -> list[PlantedBug]:
    bugs = {bug.name: bug for bug in all_bugs()}
    unknown = sorted(set(names or ()) - bugs.keys())
    if unknown:
        raise PatchMalformed(f"no planted bug is called {', '.join(unknown)}; there are: {', '.join(bugs)}")
    chosen = [bugs[name] for name in names] if names else list(bugs.values())
    return [bug for bug in chosen if simulator in (None, bug.simulator)]


def _hunt_all(bugs: Sequence[PlantedBug], *, seeds_max: int | None, jobs: int) -> Iterator[HuntResult | Exception]:
    """Yields each bug's result. A search that can't be run yields its exception, and the others continue."""
    with package_copy() as original, ThreadPoolExecutor(jobs) as threads:
        controls = Controls(original)
        hunts = [threads.submit(hunt, bug, controls, seeds_max=seeds_max) for bug in bugs]
        for done in as_completed(hunts):
            try:
                yield done.result()
            except (PatchMalformed, PatchFails, HuntFails) as error:
                yield error


if __name__ == "__main__":
    sys.exit(main())
