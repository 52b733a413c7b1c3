"""Pins each command's tag, version, sender, `grows` and footprint.

After an intended change, run `python -m tests.cluster.schema.test_command_table` and review the table's diff. The tag,
version and sender of a released command must not change.
"""

from pathlib import Path

from keycluster.cluster.schema.declaration import Footprint
from keycluster.cluster.schema.operations import COMMANDS

TABLE = Path(__file__).with_name("commands.txt")


class FieldNames:
    """Stands in for any command. The value of each field is its name."""

    def __getattr__(self, name):
        return name


def table():
    lines = ["# tag, command, since, sender, grows, fields of its footprint"]
    for body in sorted(COMMANDS, key=lambda body: body.__struct_config__.tag):
        declared = COMMANDS[body]
        pairs = zip(Footprint._fields, declared.cost(FieldNames()), Footprint(), strict=True)
        footprint = ",".join(name for name, value, default in pairs if value != default) or "-"
        row = body.__struct_config__.tag, body.__name__, body.since, declared.sent_by.name, declared.grows, footprint
        lines.append(" ".join(map(str, row)))
    return lines


def test_declarations_match_the_table():
    assert table() == TABLE.read_text().splitlines()


if __name__ == "__main__":
    TABLE.write_text("\n".join(table()) + "\n")
