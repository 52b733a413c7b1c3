"""The unmodified AWS CLI validates a trail in local directories through `keycluster audit serve`."""

import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from tests.support.context_on_memory import ACCOUNT
from tests.support.trail.checking.aws_cli import serving, validate_logs
from tests.support.trail.checking.small_trail import SmallTrail, digests, logs

ARN = f"arn:aws:cloudtrail:us-east-1:{ACCOUNT}:trail/keycluster"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    trail = SmallTrail(tmp_path_factory.mktemp("trail"))
    trio.run(trail.make)
    return trail.folder


@pytest.fixture(scope="module")
def environment(folder: Path) -> Iterator[dict[str, str]]:
    """Provides the environment variables that the server prints."""
    with serving(folder) as (variables, trails):
        assert trails == [ARN]
        yield variables


def validate(environment: dict[str, str]) -> tuple[int, str]:
    return validate_logs(environment, ARN, start="2027-01-01", end="2027-02-01")


@pytest.mark.slow
def test_aws_cli_validates_the_trail(folder: Path, environment: dict[str, str]) -> None:
    """The intact trail is valid. A modified file and a missing digest are reported as invalid."""
    status, said = validate(environment)
    assert status == 0, said
    assert "3/3 digest files valid" in said
    assert "6/6 log files valid" in said
    log, digest = logs(folder)[0], digests(folder)[1]
    log.write_bytes(logs(folder)[1].read_bytes())
    digest.unlink()
    status, said = validate(environment)
    assert status == 1
    assert "1/3 digest files INVALID" in said
    assert "INVALID: hash value doesn't match" in said


@pytest.mark.slow
def test_who_does_not_know_the_access_key_gets_nothing(folder: Path, environment: dict[str, str]) -> None:
    """Other users of the machine can connect too."""
    for credential in ("", "AWS4-HMAC-SHA256 Credential=AKIAANOTHER/20270115/us-east-1/s3/aws4_request"):
        request = urllib.request.Request(environment["AWS_ENDPOINT_URL_S3"] + "/keycluster?prefix=")
        request.add_header("Authorization", credential)
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(request, timeout=10)


def test_only_the_trail_is_served(folder: Path, environment: dict[str, str]) -> None:
    """No object name reaches a file outside the trail."""
    (folder.parent / "private").write_text("private")

    def get(path: str) -> bytes:
        request = urllib.request.Request(f"{environment['AWS_ENDPOINT_URL_S3']}/keycluster{path}")
        request.add_header("Authorization", f"Credential={environment['AWS_ACCESS_KEY_ID']}/")
        with urllib.request.urlopen(request, timeout=10) as answer:
            return bytes(answer.read())

    name = digests(folder)[0].relative_to(folder).as_posix()
    assert get(f"/{name}") == digests(folder)[0].read_bytes()
    assert name.encode() in get(f"?prefix={name[:-30]}")
    assert b"private" not in get("?prefix=AWSLogs/../../")
    for other in ("AWSLogs/../../private", "AWSLogs/%2e%2e/%2e%2e/private", "private", "AWSLogs/%00"):
        with pytest.raises(urllib.error.HTTPError, match="404"):
            get(f"/{other}")
