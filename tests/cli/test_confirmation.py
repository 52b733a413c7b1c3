"""The answers that confirm a dangerous step."""

import io

import pytest

from keycluster.cli.common.confirmation import confirm, has_terminal


@pytest.mark.parametrize(
    ("typed", "by_default", "with_y"),
    [
        (b"yes\n", True, True),
        (b" YES\r\n", True, True),
        (b"y", False, True),
        (b"\nyes\n", False, False),
        (b"yesterday\n", False, False),
        (b"yes\xff\n", False, False),
        (b"", None, None),
    ],
)
def test_answers(typed, by_default, with_y, monkeypatch, capsys):
    for settings, expected in (({}, by_default), ({"accepts_y": True}, with_y)):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(typed)))
        assert confirm("Remove n3?", **settings) is expected
        assert capsys.readouterr() == ("", "Remove n3? Type yes: ")


def test_closed_input_confirms_nothing(monkeypatch):
    monkeypatch.setattr("sys.stdin", None)
    assert (has_terminal(), confirm("Remove n3?")) == (False, None)
