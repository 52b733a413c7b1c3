"""Long work shows its progress, with or without a terminal."""

import sys
from types import SimpleNamespace

import pytest

from keycluster.cli.common import progress
from keycluster.cli.common.output import Output


@pytest.mark.parametrize(("json", "lines"), [(False, "reading: 10 of 25 files\nreading: 20 of 25 files\n"), (True, "")])
def test_without_a_terminal_a_line_is_printed_every_ten_seconds(json, lines, monkeypatch, capsys):
    second = 0
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: second))
    with progress.logged_file_progress("reading", Output(json=json)) as show:
        for second in range(25):
            show(second, 25)
    assert capsys.readouterr() == ("", lines)


def test_a_terminal_s_bar_has_the_total(monkeypatch, capsys):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    with progress.logged_file_progress("reading", Output(json=False)) as show:
        show(10, 25)
    assert "10/25" in capsys.readouterr().err
