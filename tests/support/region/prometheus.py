"""A real Prometheus, where it is installed: `make prometheus` unpacks it into the virtual environment."""

import json
import shutil
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.ports import free_port
from tests.support.region.dev_region import HOST

UNPACKED = Path(sys.prefix, "prometheus/usr/bin")
START_S_MAX = 60.0
ANSWER_S_MAX = 10.0
CONFIG = """\
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: [{rules}]
scrape_configs:
  - job_name: keycluster-test
    static_configs: [{{targets: {targets}}}]
"""


def program(name: str) -> str:
    """The path of `prometheus` or `promtool`. Skips the test if there is none."""
    found = shutil.which(name, path=UNPACKED) or shutil.which(name)
    if found is None:
        pytest.skip("no Prometheus: run `make prometheus`")
    return found


class Prometheus:
    """A running Prometheus server."""

    def __init__(self, address: str) -> None:
        self._address = address

    def ask(self, path: str, **parameters: str) -> Any:
        """Sends a request to the HTTP API and returns the result."""
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"http://{self._address}/api/v1/{path}?{query}", timeout=ANSWER_S_MAX) as answer:
            return json.load(answer)["data"]

    def values(self, query: str) -> list[float]:
        return [float(found["value"][1]) for found in self.ask("query", query=query)["result"]]


@contextmanager
def prometheus(folder: Path, targets: Sequence[str], rules: Path) -> Iterator[Prometheus]:
    """Runs Prometheus for the duration of the block, scraping each target once a second."""
    config, address = folder / "prometheus.yml", f"{HOST}:{free_port()}"
    config.write_text(CONFIG.format(rules=json.dumps(str(rules)), targets=json.dumps(list(targets))))
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(
            [program("prometheus"), f"--config.file={config}", f"--web.listen-address={address}",
             f"--storage.tsdb.path={folder / 'prometheus'}"],
            stdin=subprocess.DEVNULL, stdout=log, stderr=log,
        )  # fmt: skip
    try:
        running, deadline = Prometheus(address), time.monotonic() + START_S_MAX
        while True:
            try:
                if running.values("sum(up)") == [len(targets)]:
                    break
            except OSError:
                assert process.poll() is None, (folder / "prometheus.log").read_text()
            assert time.monotonic() < deadline, (folder / "prometheus.log").read_text()
            time.sleep(0.1)
        yield running
    finally:
        process.kill()
        process.wait()
