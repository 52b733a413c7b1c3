"""A change of seals keeps the comments and the layout of a configuration."""

import pytest

from keycluster.node.common.seals.seal_tables import edit_seals

FIRST = """\
  [[ seal ]]  # On the stick.
  kind   = 'command'
  # Not the first word: [seal]
  command = [
    "cat",  # Or dd.
    "key",
  ]
  [seal.variables]
  A = "b"
"""
SPARE = '[[seal]]\nkind = "passphrase"\n'
TEXT = '# The usual one.\n%s\n# Open in the firewall.\n[peer]\nlisten = "a:1"\n\n# The spare.\n%s# The end.\n'
NEW = {"kind": "key-file", "path": "new.key"}


def test_a_table_is_added_after_the_last_seal() -> None:
    added = edit_seals(TEXT % (FIRST, SPARE), kept=[True, True], added=[NEW])
    assert added == TEXT % (FIRST, f'{SPARE}\n[[seal]]\nkind = "key-file"\npath = "new.key"\n')


def test_a_single_seal_gets_single_brackets() -> None:
    single = FIRST.replace("[[ seal ]]", "[ seal ]")
    assert edit_seals(TEXT % (FIRST, SPARE), kept=[True, False], added=[]) == TEXT % (single, "")


def test_a_removed_table_leaves_its_lines_of_comments() -> None:
    edited = edit_seals(TEXT % (FIRST, SPARE), kept=[False, False], added=[NEW | {"variables": {"C": "\x1b"}}])
    new = '[seal]\nkind = "key-file"\npath = "new.key"\n\n[seal.variables]\nC = "\\u001b"\n'
    assert edited == TEXT % ("  # Not the first word: [seal]", new)


@pytest.mark.parametrize("text", ['seal = { kind = "passphrase" }\n', 'seal.kind = "passphrase"\n', "seal = [{}]\n"])
def test_a_seal_without_a_header_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="no header"):
        edit_seals(text, kept=[False], added=[NEW])
