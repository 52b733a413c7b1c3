"""The shape of the command tree, and how the parser treats the order of options and mistakes."""

import argparse
import re
import shlex
from datetime import UTC, datetime, timedelta

import pytest

from keycluster.cli.parser import Parser, all_commands, subcommands
from keycluster.cli.tree import build_parser

ROOT = build_parser()
COMMANDS = dict(all_commands(ROOT))


def parse(line):
    return ROOT.parse_args(shlex.split(line))


def test_help_lists_at_most_32_words():
    listed = re.findall(r"^  ([a-z][a-z-]+) ", ROOT.format_help(), re.MULTILINE)
    assert sorted(listed) == sorted(subcommands(ROOT))
    assert len(listed) <= 32


def test_no_two_commands_differ_by_a_plural():
    names = {" ".join(name.split()[:count]) for name in COMMANDS for count in (1, 2, 3)}
    assert not names & {re.sub("y$", "ie", name) + "s" for name in names}
    assert not names & {name + "s" for name in names}


def test_examples_in_help_parse():
    examples = {name: parser.format_help().partition("\nexamples:\n")[2] for name, parser in COMMANDS.items()}
    assert sum(map(bool, examples.values())) >= 30
    assert sum(bool(lines) for name, lines in examples.items() if name.startswith("hsm ")) >= 25
    for name, lines in examples.items():
        for line in lines.splitlines():
            assert parse(line.removeprefix("  keycluster ")).run is COMMANDS[name].get_default("run")


@pytest.mark.parametrize(
    ("line", "same"),
    [
        ("--dir d --timeout=3 --json key list", "key list --dir d --timeout 3 --json"),
        ("iam --region user user --endpoints e list", "iam user list --region user --endpoints e"),
        ("--dir a status --dir b", "status --dir b"),
        ("--dir node node create-token --az run", "node create-token --az run --dir node"),
        ("--dir d key tag -- k --json", "key tag --dir d -- k --json"),
        ("node --json run --config run", "node run --config run --json"),
        ("backup --dir d verify f", "backup verify f --dir d"),
    ],
)
def test_equivalent_lines(line, same):
    assert parse(line) == parse(same)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("stauts", "unknown command 'stauts'; did you mean `status`?"),
        ("--dir d key lsit", "did you mean `key list`?"),
        ("node jion", "did you mean `node join`?"),
        ("encrypt --key k", "unknown command 'encrypt'; did you mean `data encrypt`?"),
        ("init", "did you mean `region init` or `hsm init`?"),
        ("backup verfy", "did you mean `backup verify`?"),
        ("backup --endpoints e region.backup", "unknown command 'region.backup'"),
        ("node --config f", "unrecognized arguments: --config"),
        ("backup --endpoints e --to p", "unrecognized arguments: --to"),
        ("hsm node --config f", "unknown command 'node'"),
        ("kubernetes-init", "unknown command 'kubernetes-init'; did you mean `kubernetes`?"),
        ("kubernetes-kms", "unknown command 'kubernetes-kms'; did you mean `kubernetes`?"),
        ("backup verify f --force", "unrecognized arguments: --force"),
        ("dev --seed x", "unrecognized arguments: --seed x; did you mean `--seed-file`?"),
        ("key --lim 3 list", "unrecognized arguments: --lim"),
        ("--dri demo status", "unrecognized arguments: --dri; did you mean `--dir`?"),
        ("--dir d audit verify", "`audit verify` doesn't take --dir"),
        ("audit verify p --endpoints=e", "`audit verify` doesn't take --endpoints"),
        ("--dir d node list-tokens --jso", "unrecognized arguments: --jso"),
        ("user create x", "did you mean `iam user` or `hsm user`?"),
        ("data encrypt --key k --out c", "unrecognized arguments: --out c\n"),
        ("zzz", "unknown command 'zzz'\n"),
        ("key list --limt=3", "did you mean `--limit`?\n  hint: see `keycluster key list --help`"),
        ("key list --limit 0", "--limit: expected 1 or more, not '0'"),
        ("dev --nodes many", "--nodes: expected a whole number, not 'many'"),
        ("completion fish", "expected one of bash, zsh, not 'fish'"),
        ("audit query p --since 99999999999w", "expected a date or a time"),
        ("--dir", "required: COMMAND"),
    ],
)
def test_mistakes_are_explained(line, message, capsys, monkeypatch):
    monkeypatch.setattr(Parser, "asks_for_json", False)
    with pytest.raises(SystemExit, match="2"):
        parse(line)
    assert message in capsys.readouterr().err


def test_other_forms_of_a_value():
    assert parse("audit verify p --since 2026-1-5") == parse("audit verify p --since 2026-01-05")
    assert parse("backup create --to p --every 2d") == parse("backup create --to p --every 48")


def test_no_bad_value_is_reported_by_its_parsers_name():
    messages = set()
    for parser in COMMANDS.values():
        for action in parser._actions:
            for text in ("", "x", "-1", "0", "1.5", "nan", "²", "²/²", "http://[", "9" * 30):
                try:
                    parser._get_value(action, text)
                except argparse.ArgumentError as error:
                    messages.add(str(error))
    assert len(messages) > 100
    assert not sorted(message for message in messages if re.search(r"invalid \S+ value", message))


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("audit query p --since 24h", "begin"),
        ("audit query p --until 1d", "end"),
        ("audit verify p --since 1440m", "since"),
        ("region confirm-restore --since 86400s", "since"),
    ],
)
def test_a_time_can_be_an_age(line, name):
    before = datetime.now(UTC).replace(second=0, microsecond=0)
    assert before <= getattr(parse(line), name) + timedelta(days=1) <= datetime.now(UTC) + timedelta(seconds=1)
