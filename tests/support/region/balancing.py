"""Reconfigures a development region's nodes for load balancing, and reads their audit trail."""

import gzip
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from keycluster.cli.main import main
from keycluster.node.kms.config import load_config, write_config
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.waiting import wait_for


def config_file(region: DevRegion, node: str) -> Path:
    return region.node_folder(node) / "node.toml"


def reconfigure(region: DevRegion, node: str, **changes: Any) -> None:
    path = config_file(region, node)
    path.write_text(write_config(replace(load_config(path), **changes)))


def is_ready(region: DevRegion, node: str) -> bool:
    return main(["node", "ready", "--config", str(config_file(region, node))]) == 0


def wait_until_ready(region: DevRegion, node: str) -> None:
    wait_for(lambda: is_ready(region, node))


@contextmanager
def stopped_region(directory: Path, *options: str) -> Iterator[DevRegion]:
    """Yields a region with TLS whose nodes the test starts itself."""
    with dev_region(directory, "--tls", *options) as region:
        assert main(["node", "ready", "--dir", str(directory)]) == 0
        region.stop()
        yield region


def sources_of(region: DevRegion, operation: str) -> set[str]:
    """Returns the client addresses in the operation's delivered audit records."""
    files = region.folder.glob("**/CloudTrail/**/*.json.gz")
    records = (record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"])
    return {record["sourceIPAddress"] for record in records if record["eventName"] == operation}
