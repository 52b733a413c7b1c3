"""Runs the unmodified `aws cloudtrail validate-logs` against `keycluster audit serve`."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

AWS = Path(sys.executable).with_name("aws")
NOWHERE_ELSE = {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
}
"""Keeps the AWS CLI from looking for credentials elsewhere."""


VALID = re.compile(r"(\d+)/(\d+) (?:digest|log) files valid")


@contextmanager
def serving(*places: object) -> Iterator[tuple[dict[str, str], list[str]]]:
    """Runs the server. Yields the environment variables that it prints, and its trails."""
    command = [sys.executable, "-m", "keycluster", "audit", "serve", *map(str, places), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            said = ""
            while not said.endswith("}\n") or said.count("{") != said.count("}"):
                line = server.stdout.readline()
                assert line, "it ended"
                said += line
            answer = json.loads(said)
            yield answer["Environment"], answer["Trails"]
        finally:
            server.terminate()


def assert_valid(environment: Mapping[str, str], arn: str, *, start: str, end: str) -> None:
    """Asserts that all digests and log files are valid, and that there are some."""
    status, said = validate_logs(environment, arn, start=start, end=end)
    assert status == 0, said
    counted = VALID.findall(said)
    assert len(counted) == 2, said
    assert all(valid == number for valid, number in counted), said


def validate_logs(environment: Mapping[str, str], arn: str, *, start: str, end: str) -> tuple[int, str]:
    """Returns the command's exit status and output. `environment` has the endpoints and credentials."""
    command = [str(AWS), "cloudtrail", "validate-logs", "--verbose", "--trail-arn", arn]
    done = subprocess.run(
        [*command, "--start-time", start, "--end-time", end],
        env={**os.environ, **NOWHERE_ELSE, **environment},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr
