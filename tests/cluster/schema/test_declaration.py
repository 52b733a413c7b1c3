"""An operation or command can't exist with a part of its declaration missing, or filed under two subjects."""

import inspect
import subprocess
import sys

import pytest

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema import declaration
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.state_machine.registry import HANDLERS as APPLY_HANDLERS
from keycluster.node.kms.serving.registry import HANDLERS, OPERATOR_HANDLERS


@pytest.mark.parametrize(
    "name", ["read", "key_use", "write", "unlogged_write", "audited_internal", "unaudited_internal"]
)
def test_no_part_has_a_default(name):
    parameters = inspect.signature(getattr(declaration, name)).parameters.values()
    assert [one.name for one in parameters if one.default is not one.empty] == []


@pytest.mark.parametrize(
    ("tables", "message"),
    [([{}], "no handler"), ([{"A": 1}, {"A": 2}], "two handlers"), ([{"A": 1, "B": 2}], "no declaration")],
)
def test_each_declaration_needs_exactly_one_handler(tables, message):
    with pytest.raises(InvariantBroken, match=message):
        declaration.handler_table(["A"], *tables)


def test_an_undeclared_command_fails_at_import():
    program = (
        "from keycluster.cluster.schema.command_parts import Body\n"
        "class New(Body, frozen=True, tag=999): pass\n"
        "import keycluster.cluster.schema.commands"
    )
    assert (
        "New isn't declared"
        in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
    )


def test_a_write_has_the_same_subject_in_every_layer():
    for body, declared in COMMANDS.items():
        if declared.operation is not None:
            parts = body, APPLY_HANDLERS[body], (HANDLERS | OPERATOR_HANDLERS)[declared.operation.name]
            assert len({tuple(part.__module__.split(".")[-2:]) for part in parts}) == 1, body
