"""The configuration file is parsed strictly, and each error is one helpful line."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.environment import Bucket
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import MILLISECOND, NodeId
from keycluster.node.common.settings.listeners import ListenerConfig, MetricsConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.settings.toml_file import ConfigError, write_toml
from keycluster.node.kms.config import (
    KEEP_DAYS_MAX,
    ArchiveConfig,
    AuditConfig,
    NodeConfig,
    TimingConfig,
    load_config,
    parse_config,
    write_config,
)

FOLDER = Path("/etc/keycluster")

GOOD = """
region = "us-east-1"
node = "node-1"
az = "us-east-1a"
data = "/var/lib/keycluster"

[seal]
kind = "key-file"
path = "seal.key"

[peer]
listen = "0.0.0.0:7710"
advertised = "10.0.0.1:7710"

[native]
listen = "10.0.0.1:7720"

[aws]
listen = "127.0.0.1:7730"
"""


def parse(text: str) -> NodeConfig:
    return parse_config(text.encode(), folder=FOLDER)


def test_small_configuration_gets_the_defaults() -> None:
    """Defaults are those of design.md. Relative paths are resolved against the file's directory."""
    config = parse(GOOD)
    assert config.node == "node-1"
    assert config.role is MemberRole.VOTER
    assert config.seal == SealConfig(kind=SealKind.KEY_FILE, path=Path("/etc/keycluster/seal.key"))
    assert config.peer == ListenerConfig("0.0.0.0:7710", "10.0.0.1:7710", tls=True, connections_max=256)
    assert config.native.advertised == "10.0.0.1:7720"
    assert not config.aws.tls
    assert config.timing == TimingConfig(1_000 * MILLISECOND, 300 * MILLISECOND, 60 * MILLISECOND)


def test_loaded_file_is_named_in_errors(tmp_path: Path) -> None:
    """An operator who starts many nodes learns which file is wrong."""
    path = tmp_path / "node.toml"
    with pytest.raises(ConfigError, match=r"node\.toml: No such file"):
        load_config(path)
    path.write_text(GOOD)
    assert load_config(path).seal.path == tmp_path / "seal.key"
    path.write_text("region")
    with pytest.raises(ConfigError, match=r"node\.toml: not TOML"):
        load_config(path)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('az = "us', 'azz = "us', r"unknown name 'azz' in the top-level table; did you mean 'az'\?"),
        ("[native]\nlisten", "[native]\nlissten", r"'lissten' in \[native\]; did you mean 'listen'\?"),
        ("[seal]", "[seal]\npassphrase = 'x'", r"unknown name 'passphrase' in \[seal\]; valid names: kind, path"),
        ("[aws]", "[colour]\n[aws]", r"unknown name 'colour'"),
        ("[native]", "[nativ]", "did you mean 'native'"),
        ('node = "node-1"', "", "missing required field `node`"),
        ('node = "node-1"', "node = 1", r"Expected `str`, got `int` - at `node`"),
        ('node = "node-1"', 'node = "a/b"', "node: 'a/b' is not a valid name"),
        ('node = "node-1"', 'node = "node-1\\n"', "is not a valid name"),
        ('az = "us-east-1a"', 'az = ""', "az: '' is not a valid name"),
        ('region = "us-east-1"', 'region = "US"', "region: 'US' is not a valid name"),
        ('region = "us-east-1"', f'region = "{"u" * 33}"', "is not a valid name"),
        ('data = "/var/lib/keycluster"', 'data = ""', "data: a path is needed"),
        ('path = "seal.key"', "", "key-file needs a path"),
        ('path = "seal.key"', 'path = "/var/lib/keycluster/seal"', "inside the data directory"),
        ('path = "seal.key"', 'path = "/var/lib/x/../keycluster/seal"', "inside the data directory"),
        ('kind = "key-file"', 'kind = "passphrase"\ndescriptor = 3', "from a path or a descriptor, not from both"),
        ('kind = "key-file"\npath = "seal.key"', 'kind = "passphrase"\ndescriptor = -1', "open file descriptor"),
        ('kind = "key-file"', 'kind = "card"', "seal.kind: 'card' is not \"key-file\" or"),
        ('advertised = "10.0.0.1:7710"', "", "peer.advertised: must be an address at which others can reach"),
        ('advertised = "10.0.0.1:7710"', 'advertised = "[::]:7710"', "peer.advertised: must be an address"),
        ('listen = "10.0.0.1:7720"', 'listen = "10.0.0.1"', "native.listen: '10.0.0.1' is not an address"),
        ('listen = "10.0.0.1:7720"', 'listen = "10.0.0.1:0"', "needs a fixed port"),
        ('listen = "127.0.0.1:7730"', 'listen = "10.0.0.1:7730"', "aws.listen: must be a loopback address"),
        ('listen = "127.0.0.1:7730"', 'listen = "kms.example:7730"', "aws.listen: must be a loopback address"),
        ("[aws]", "[aws]\nconnections_max = 0", "aws.connections_max: must be 1 to"),
        ("[aws]", "[timing]\nlease_ms = 5\n[aws]", "timing.lease_ms: must be 10 to"),
        ("[aws]", "[timing]\nlease_ms = 100\n[aws]", "timing.lease_ms: must be at least election_ms"),
        ("[aws]", "[timing]\nheartbeat_ms = 200\n[aws]", "timing.election_ms: must be at least 3 times"),
        ("[aws]", "[timing]\nlease_ms = 2000\nelection_ms = 2000\n[aws]", "timing.election_ms: must be at most 1999"),
        ("[aws]", "[audit]\ndigest_seconds = 0\n[aws]", "audit.digest_seconds: must be 1 to 86400, not 0"),
        ("[aws]", "[serve]\ncache_bytes = 512\n[aws]", "serve.cache_bytes: must be 1048576 to 68719476736, not 512"),
        ("[aws]", "[serve]\nprocesses = 0\n[aws]", "serve.processes: must be 1 to 16, not 0"),
        ("[aws]", "[serve]\nprocesses = 17\n[aws]", "serve.processes: must be 1 to 16, not 17"),
        ("[aws]", "role = 1\n[aws]", "unknown name 'role' in \\[native\\]"),
        ("[aws]", "[audit]\nobject = 'x'\n[aws]", r"unknown name 'object' in \[audit\]; did you mean 'objects'\?"),
        ("[aws]", "[audit]\nobjects = ''\n[aws]", "audit.objects: a path is needed"),
        ("[aws]", "[audit]\nobjects = 'gs://trail'\n[aws]", "audit.objects: 'gs://trail' is neither a path nor s3://"),
        ("[aws]", "[audit]\nobjects = 's3:/trail'\n[aws]", "is neither a path nor s3://BUCKET"),
        ("[aws]", "[audit]\nobjects = 's3://x'\n[aws]", "is neither a path nor s3://BUCKET"),
        ("[aws]", "[audit]\nobjects = 's3://trail/a//b'\n[aws]", "is neither a path nor s3://BUCKET"),
        ("[aws]", "[audit]\nobjects = 's3://trail/../b'\n[aws]", "is neither a path nor s3://BUCKET"),
        ("[aws]", "[audit]\nobjects = 's3://trail/a?b'\n[aws]", "is neither a path nor s3://BUCKET"),
        ("[aws]", "[audit]\nobjects = 's3://trail'\nkeep_days = 9\n[aws]", "use a bucket lifecycle rule"),
        ("[aws]", "[audit]\nkeep_days = 0\n[aws]", "audit.keep_days: must be 1 to 36500, not 0"),
        ("[aws]", "[audit]\nkeep_bytes = 10\n[aws]", "audit.keep_bytes: must be 1000000 to"),
        ("[aws]", "[audit]\ndeliver_seconds = 3601\n[aws]", "audit.deliver_seconds: must be 1 to 3600, not 3601"),
        ("[aws]", "[metrics]\nlisten = '10.0.0.1:7900'\n[aws]", "metrics.listen: must be a loopback address"),
        ("[aws]", "[metrics]\nlisten = '127.0.0.1'\n[aws]", "metrics.listen: '127.0.0.1' is not an address"),
        ("[aws]", "[metrics]\nconnections_max = 0\n[aws]", "metrics.connections_max: must be 1 to"),
        ("[aws]", "[audit]\nsync = 'no'\n[aws]", r"Expected `bool`, got `str` - at `audit.sync`"),
    ],
)
def test_what_cannot_work_is_refused(old: str, new: str, message: str) -> None:
    """The one-line error gives the location and the cause."""
    assert old in GOOD
    with pytest.raises(ConfigError, match=message) as raised:
        parse(GOOD.replace(old, new, 1))
    assert "\n" not in str(raised.value)


def test_aws_listener_with_tls_may_listen_anywhere() -> None:
    """Only without TLS it is restricted to loopback."""
    config = parse(GOOD.replace('[aws]\nlisten = "127.0.0.1:7730"', '[aws]\ntls = true\nlisten = "10.0.0.1:7730"'))
    assert config.aws.tls
    assert config.aws.advertised == "10.0.0.1:7730"


@pytest.mark.parametrize(
    ("objects", "place", "shown"),
    [
        ("trail", Path("/etc/keycluster/trail"), "/etc/keycluster/trail"),
        ("/mnt/trail", Path("/mnt/trail"), "/mnt/trail"),
        ("s3://trail", Bucket("trail"), "s3://trail"),
        ("s3://trail/", Bucket("trail"), "s3://trail"),
        ("s3://trail/kms/audit/", Bucket("trail", "kms/audit"), "s3://trail/kms/audit"),
    ],
)
def test_audit_records_go_to_a_folder_or_a_bucket(objects: str, place: Path | Bucket, shown: str) -> None:
    audit = parse(f"{GOOD}\n[audit]\nobjects = '{objects}'").audit
    assert audit == AuditConfig(objects=place)
    assert str(audit.objects) == shown
    assert parse(GOOD).audit == AuditConfig(None, sync=True, keep_days=400, keep_bytes=None, deliver_seconds=300)


def test_only_a_node_in_a_dev_directory_may_serve_plain_http_beyond_loopback(tmp_path: Path) -> None:
    exposed, folder = GOOD.replace("127.0.0.1:7730", "10.0.0.1:7730").encode(), tmp_path / "us-east-1" / "n1"
    with pytest.raises(ConfigError, match="must be a loopback address"):
        parse_config(exposed, folder=folder)
    (tmp_path / "dev.json").touch()
    assert parse_config(exposed, folder=folder).aws.is_dev
    with pytest.raises(ConfigError, match=r"metrics\.listen"):
        parse_config(exposed + b"[metrics]\nlisten = '10.0.0.1:7900'", folder=folder)


def test_metrics_are_served_at_a_loopback_address_unless_the_file_says_otherwise() -> None:
    """Files of older releases don't know them. Then the node mustn't need the port."""
    assert parse(GOOD).metrics == MetricsConfig("127.0.0.1:7900", is_default=True)
    assert parse(f"{GOOD}\n[metrics]").metrics == MetricsConfig("127.0.0.1:7900")
    assert parse(f"{GOOD}\n[metrics]\nlisten = ''").metrics is None
    elsewhere = parse(f"{GOOD}\n[metrics]\nlisten = '10.0.0.1:9'\ntls = true\nconnections_max = 3").metrics
    assert elsewhere == MetricsConfig("10.0.0.1:9", tls=True, connections_max=3)


def test_huge_file_is_refused() -> None:
    """Nobody's configuration is that long."""
    with pytest.raises(ConfigError, match="longer than"):
        parse(GOOD + "#" * 70_000)


names = st.from_regex(r"[A-Za-z0-9]([A-Za-z0-9_.-]{0,20}[A-Za-z0-9])?", fullmatch=True)
paths = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0/"), min_size=1, max_size=20).filter(
    lambda name: name not in (".", "..")
)


@st.composite
def listeners(draw: st.DrawFn, *, tls: bool) -> ListenerConfig:
    host = draw(st.sampled_from(["10.1.2.3", "kms-1.example", "[fd00::1]"]) if tls else st.just("127.0.0.1"))
    address = f"{host}:{draw(st.integers(1, 65_535))}"
    listen = draw(st.sampled_from([address, "0.0.0.0:1"])) if tls else address
    return ListenerConfig(listen=listen, advertised=address, tls=tls, connections_max=draw(st.integers(1, 100_000)))


@st.composite
def audits(draw: st.DrawFn) -> AuditConfig:
    rest = {
        "sync": draw(st.booleans()),
        "deliver_seconds": draw(st.integers(1, 3_600)),
        "digest_seconds": draw(st.integers(1, 86_400)),
    }
    if draw(st.booleans()):
        return AuditConfig(draw(st.sampled_from([Bucket("trail"), Bucket("trail", "a/b")])), **rest)
    keep_bytes = draw(st.none() | st.integers(1_000_000, 1 << 60))
    objects = draw(st.none() | paths.map(lambda name: Path("/objects") / name))
    return AuditConfig(objects, keep_days=draw(st.integers(1, 36_500)), keep_bytes=keep_bytes, **rest)


@st.composite
def metrics(draw: st.DrawFn) -> MetricsConfig | None:
    settings = {"tls": draw(st.booleans()), "connections_max": draw(st.integers(1, 100_000))}
    asked_for = MetricsConfig(f"127.0.0.1:{draw(st.integers(1, 65_535))}", **settings)
    return draw(st.sampled_from([None, MetricsConfig("127.0.0.1:7900", is_default=True), asked_for]))


@st.composite
def configs(draw: st.DrawFn) -> NodeConfig:
    key_file = SealConfig(kind=SealKind.KEY_FILE, path=Path("/seals") / draw(paths))
    passphrase = SealConfig(kind=SealKind.PASSPHRASE, descriptor=draw(st.none() | st.integers(0, 1_023)))
    heartbeat = draw(st.integers(10, 100))
    election = draw(st.integers(3 * heartbeat, 1_999))
    lease = draw(st.integers(election, 60_000))
    return NodeConfig(
        region=draw(st.sampled_from(["us-east-1", "x"])),
        node=NodeId(draw(names)),
        az=draw(names),
        role=draw(st.sampled_from(MemberRole)),
        data=Path("/data") / draw(paths),
        seal=draw(st.sampled_from([key_file, passphrase])),
        peer=draw(listeners(tls=True)),
        native=draw(listeners(tls=True)),
        aws=draw(st.booleans().flatmap(lambda tls: listeners(tls=tls))),
        timing=TimingConfig(lease * MILLISECOND, election * MILLISECOND, heartbeat * MILLISECOND),
        audit=draw(audits()),
        metrics=draw(metrics()),
    )


@pytest.mark.slow
@given(configs())
def test_written_configuration_reads_as_itself(config: NodeConfig) -> None:
    """Nodes read back the configuration that `dev` writes, whatever names it contains."""
    assert parse(write_config(config)) == config


toml_values: st.SearchStrategy[Any] = st.one_of(
    st.integers(), st.booleans(), st.floats(), st.text('ab"\\\n:1', max_size=8), st.lists(st.integers(), max_size=2)
)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.binary(max_size=200) | st.text(max_size=200).map(lambda text: GOOD + text).map(str.encode))
def test_parser_takes_no_garbage(content: bytes) -> None:
    """Any bytes are a configuration or a ConfigError in one line, never another exception."""
    message = ""
    try:
        parse_config(content, folder=FOLDER)
    except ConfigError as error:
        message = str(error)
    assert "\n" not in message


@given(
    place=st.sampled_from(["seal", "peer", "native", "aws", "timing", "audit", "metrics", "role", "region"]),
    value=toml_values,
)
def test_any_value_in_any_place(place: str, value: object) -> None:
    """A value of the wrong type is refused as such."""
    with pytest.raises(ConfigError):
        parse(write_toml({place: value}) + GOOD.replace("region =", "zone ="))


def test_an_archive_has_defaults_and_survives_rewriting() -> None:
    assert parse(GOOD).archive is None
    assert parse(f"{GOOD}\n[archive]\nobjects = '../archive'").archive == ArchiveConfig(Path("/etc/archive"), 14)
    config = parse(f"{GOOD}\n[archive]\nobjects = 's3://kms/a'\nstrict = false\nkeep_days = {KEEP_DAYS_MAX}")
    assert parse(write_config(config)).archive == ArchiveConfig(Bucket("kms", "a"), KEEP_DAYS_MAX)
    assert "strict" not in write_config(config), "it is only accepted, because `setup` wrote it up to 0.6.0"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("keep_days = 1", "missing required field `objects`"),
        ("objects = '/var/lib/keycluster/archive'", "outside the data directory"),
        ("objects = '/srv/a'\nkeep_days = 0", "archive.keep_days: must be 1 to"),
        (f"objects = '/srv/a'\nkeep_days = {KEEP_DAYS_MAX + 1}", "archive.keep_days: must be 1 to"),
    ],
)
def test_bad_archive_settings_are_refused(settings: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse(f"{GOOD}\n[archive]\n{settings}")
