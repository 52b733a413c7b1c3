"""Endless, deeply nested or expanding files get a one-line error, and take little memory."""

import tracemalloc
from pathlib import Path

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.seed_file import read_seed
from keycluster.cli.main import main
from keycluster.client.transport import client_context
from keycluster.node.common.seals.sealing import SealError, open_key_file
from keycluster.node.common.system.environment import RealDisk
from keycluster.officer.journal import JOURNAL_NAME, read_journal

ZERO = Path("/dev/zero")
DOTTED = "a" + ".a" * 20_000 + " = 1\n"
MERGES = "m0: &m0 {a: b}\n" + "".join(f"m{n + 1}: &m{n + 1} {{<<: *m{n}, k{n}: b}}\n" for n in range(700))
NESTED = '{"a":' + "[" * 1_000_000
ENDPOINTS, CONFIG = ("key", "list", "--endpoints"), ("config", "check")


@pytest.mark.parametrize(
    ("words", "content", "cause"),
    [
        (ENDPOINTS, None, "longer than 4,194,304 bytes"),
        (ENDPOINTS, NESTED, "nested too deeply"),
        (CONFIG, None, "longer than 65,536 bytes"),
        (CONFIG, "a = " + "[" * 50_000, "nested too deeply"),
        (CONFIG, DOTTED, "dotted key"),
    ],
    ids=["endless endpoints", "nested endpoints", "endless configuration", "nested configuration", "dotted key"],
)
def test_a_command_names_the_file_and_the_cause(words, content, cause, tmp_path, capsys) -> None:
    path = ZERO if content is None else tmp_path / "file"
    if content is not None:
        path.write_text(content)
    assert main([*words, str(path)]) != 0
    first = capsys.readouterr().err.splitlines()[0]
    assert str(path) in first
    assert cause in first


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [("seed.toml", DOTTED, "dotted key of more than 32 parts"), ("seed.yaml", MERGES, "more than 250,000 fields")],
    ids=["dotted key", "merges"],
)
def test_a_small_seed_file_does_not_expand(name, content, cause, tmp_path) -> None:
    (tmp_path / name).write_text(content)
    tracemalloc.start()
    try:
        with pytest.raises(CommandFailed, match=cause):
            read_seed(tmp_path / name)
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_a_nested_head_or_journal_is_malformed(tmp_path, capsys) -> None:
    (path := tmp_path / JOURNAL_NAME).write_text(NESTED)
    with pytest.raises(ValueError, match=r"line 1 of .* is malformed"):
        read_journal(tmp_path, disk=RealDisk())
    assert main(["audit", "verify", str(tmp_path), "--head", str(path)]) != 0
    assert f"{path}: this isn't what `keycluster audit head` prints" in capsys.readouterr().err


def test_a_seed_file_may_merge_mappings(tmp_path) -> None:
    key_id = "bc436485-5092-42b8-92a3-0aa8b93536dc"
    key = f"{{Metadata: {{<<: *common}}, BackingKeys: [{'ab' * 32}]}}"
    (tmp_path / "seed.yaml").write_text(f"Common: &common {{KeyId: {key_id}}}\nKeys: [{key}]\n")
    assert len(read_seed(tmp_path / "seed.yaml").keys) == 1


def test_a_device_is_neither_a_key_file_nor_a_ca_file(tmp_path) -> None:
    with pytest.raises(SealError, match="longer than"):
        open_key_file(ZERO, data=tmp_path, disk=RealDisk())
    with pytest.raises(OSError, match="longer than"):
        client_context(str(ZERO))
