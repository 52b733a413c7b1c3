"""Records a release's results for a log and for requests, so that later releases can be compared with it:

    python -m tests.cluster.recorded.record 0.8.0

Run it on a clean checkout of the release, and commit the new files. Existing recordings are never overwritten.
"""

import argparse
import gzip
import tempfile
from pathlib import Path

import msgspec

from tests.cluster.recorded.identity_scenario import write_identity_log
from tests.cluster.recorded.recording import REQUEST_TYPES, Step, ask, replay
from tests.cluster.recorded.region_scenario import write_region_log
from tests.cluster.recorded.samples import SAMPLES
from tests.cluster.recorded.scenario import write_log

FOLDER = Path(__file__).parent


def record_log(path: Path, steps: list[Step]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        recorded = replay(steps, Path(folder))
    with path.open("xb") as file:
        file.write(gzip.compress(msgspec.json.encode(recorded), mtime=0))  # The same log gives the same file.
    print(f"{path.name}: {len(recorded.steps)} entries, {path.stat().st_size} bytes")


def record_requests(path: Path) -> None:
    missing = REQUEST_TYPES.keys() ^ SAMPLES.keys()
    if missing:
        raise SystemExit(f"samples.py doesn't have the operations that there are: {sorted(missing)}")
    for operation, (full, *_) in SAMPLES.items():
        members = {field.encode_name for field in msgspec.structs.fields(REQUEST_TYPES[operation])}
        if members != full.keys():
            raise SystemExit(f"the first sample of {operation} isn't full: {sorted(members ^ full.keys())}")
    asked = [ask(operation, request) for operation, requests in SAMPLES.items() for request in requests]
    lines = ",\n".join(msgspec.json.encode(request).decode() for request in asked)
    with path.open("x") as file:
        file.write(f"[\n{lines}\n]\n")
    print(f"{path.name}: {len(asked)} requests, {sum(request.command is not None for request in asked)} commands")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Records what this release does.")
    parser.add_argument("release", help="its version: 0.1.0")
    release = parser.parse_args().release
    record_log(FOLDER / f"log-identities-{release}.json.gz", write_identity_log())
    record_log(FOLDER / f"log-region-{release}.json.gz", write_region_log())
    record_log(FOLDER / f"log-{release}.json.gz", write_log())
    record_requests(FOLDER / f"requests-{release}.json")
