"""A policy that was copied from a web page gets an error that names the odd character."""

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.policy_documents import read_document


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ('{\n"Sid": \u201ca\u201d}', "line 2 column 8.*U.201C"),
        ('{"Sid":\u00a0"a"}', "U.00A0"),
        ('{"Sid": "a\u2013b"}', "Latin-1.*column 11.*EN DASH"),
    ],
)
def test_the_character_is_named(tmp_path, text, named):
    (file := tmp_path / "policy.json").write_text(text)
    with pytest.raises(CommandFailed, match=named):
        read_document(file)
