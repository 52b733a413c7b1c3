"""The audit commands read a bucket in the same way as directories."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from keycluster.cli.common.trail_files import open_sources
from keycluster.cli.main import main
from keycluster.cluster.environment import Bucket
from keycluster.node.common.object_stores.bucket import S3Bucket
from keycluster.node.kms.audit.region_marks import REGION_MARKS
from keycluster.trail.checking.account_export import trail_contents
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.reading.sources import DirectorySource, Span
from tests.support.context_on_memory import ACCOUNT, REGION
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.trail.checking.aws_cli import assert_valid, serving
from tests.support.trail.checking.small_trail import SmallTrail, logs

PLACE = Bucket("trail", "kms")


async def deliver(folder: Path, address: str) -> None:
    """Uploads the trail as nodes do, with signatures as metadata."""
    store, source = S3Bucket(PLACE, {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}), DirectorySource(folder)
    for name in source.names([Span("")]):
        if not name.endswith(".metadata.json"):
            await store.create(name, source.read(name, 1 << 20), metadata=source.metadata(name))


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """A trail in a directory, and the address of a server that has it in a bucket."""
    trail = SmallTrail(tmp_path_factory.mktemp("trail"))
    trio.run(trail.make)
    (marks := trail.folder / REGION_MARKS / REGION).mkdir(parents=True)
    (marks / "mark.txt").write_text("mark")
    with moto_server(PLACE.name, "empty") as address:
        trio.run(deliver, trail.folder, address)
        yield trail.folder, address


@pytest.fixture
def folder(made: tuple[Path, str], monkeypatch: pytest.MonkeyPatch) -> Path:
    """The trail's directory. Also points the environment at the bucket."""
    without_proxies(monkeypatch)
    for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": made[1]}.items():
        monkeypatch.setenv(name, value)
    return made[0]


@pytest.mark.slow
def test_an_export_has_the_same_files_and_none_whose_name_leads_outside(folder: Path) -> None:
    """The bucket has the digests' signatures only as metadata."""

    def contents(place, *planted):
        with open_sources([place]) as sources:
            files = TrailFiles(sources, accounts=[ACCOUNT])
            files.names = [*files.names, *planted]
            return dict(trail_contents(files, REGION, ACCOUNT, skip=()))

    found = contents(PLACE, f"AWSLogs/{ACCOUNT}/CloudTrail/{REGION}/../../../../../x.json.gz")
    assert found == contents(folder)
    assert found.keys() == {str(path.relative_to(folder)) for path in (folder / "AWSLogs" / ACCOUNT).rglob("*.json*")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "audit query PLACE --json",
        "audit query PLACE --since 2027-01-15T09:00 --until 2027-01-15T10:00",
        f"audit usage PLACE --account {ACCOUNT} --month 2027-01 --json",
        "audit verify PLACE",
        "audit verify PLACE --since 2027-01-01 --json",
    ],
)
def test_bucket_is_read_like_a_folder(command: str, folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The output is the same for either source, and for both together."""
    said = []
    for place in ([str(folder)], [str(PLACE)], [str(PLACE), str(folder)]):
        before, _, after = command.partition("PLACE")
        assert main([*before.split(), *place, *after.split()]) == 0
        said.append(capfd.readouterr())
    assert said[0].out.count("\n") > 1
    assert said[0] == said[1] == said[2]


@pytest.mark.slow
def test_tampering_in_a_bucket_is_found(
    made: tuple[Path, str], folder: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """A bucket without versioning returns the last object written."""
    name = logs(folder)[0].relative_to(folder).as_posix()
    put = partial(s3_client(made[1]).put_object, Bucket=PLACE.name, Key=f"{PLACE.prefix}/{name}")
    put(Body=logs(folder)[1].read_bytes())
    try:
        assert main(["audit", "verify", str(PLACE)]) == 1
    finally:
        put(Body=logs(folder)[0].read_bytes())
    assert f"{name}: was changed: it isn't the file that was signed" in capfd.readouterr().out


@pytest.mark.slow
def test_aws_cli_validates_a_bucket(folder: Path) -> None:
    """It uses the region's public key from the bucket, and doesn't need the region."""
    with serving(PLACE) as (environment, trails):
        assert_valid(environment, trails[0], start="2027-01-01", end="2027-02-01")


@pytest.mark.parametrize(
    ("command", "missing", "said"),
    [
        (
            "audit serve s3://trail",
            "AWS_SECRET_ACCESS_KEY",
            "s3://trail needs AWS_SECRET_ACCESS_KEY in the environment",
        ),
        (
            "audit query s3://trail",
            "obstore",
            "s3://trail needs the package obstore: in Keycluster's source directory, run pip install '.[s3]'",
        ),
        ("audit verify s3://nowhere", "", "s3://nowhere: NoSuchBucket"),
        (f"audit usage s3://empty --account {ACCOUNT} --month 2027-01", "", "s3://empty has no audit trail"),
    ],
)
def test_what_is_missing_is_named(
    command: str, missing: str, said: str, folder: Path, monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:  # fmt: skip
    """The error is one line, with exit status 2."""
    if missing == "obstore":
        monkeypatch.setitem(sys.modules, "obstore", None)  # type: ignore[arg-type]  # This makes its import fail.
        monkeypatch.delitem(sys.modules, "keycluster.node.common.object_stores.bucket", raising=False)
    elif missing:
        monkeypatch.delenv(missing)
    assert main(command.split()) == 2
    printed, complaint = capfd.readouterr()
    assert printed == ""
    assert complaint.splitlines()[0] == f"keycluster: {said}"
    assert len(complaint.splitlines()) <= 2
