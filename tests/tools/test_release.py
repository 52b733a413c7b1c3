"""A release needs runtimes that still get fixes. `integrations/test_release.py` builds whole releases."""

import os
import subprocess
from datetime import date

import pytest

from tools import release

LOCK = """\
# A comment.
support openssl-3.5 2030-04-08
support zstd-1 unpublished
linux-64/openssl-3.5.9-a_0.conda 00
linux-64/zstd-1.5.7-b_7.conda 11
"""


def test_a_release_needs_more_than_90_days_of_support():
    release.check_support(LOCK, date(2030, 1, 7))
    for day in (date(2030, 1, 8), date(2030, 4, 9)):
        with pytest.raises(SystemExit, match=r"linux-64/openssl-3\.5\.9-a_0\.conda: .* 2030-04-08") as failure:
            release.check_support(LOCK, day)
        assert "zstd" not in str(failure.value)


@pytest.mark.parametrize("package", ["openssl-3.6.5", "openssl-3.50.0", "libzstd-1.5.7"])
def test_a_new_series_doesn_t_inherit_another_s_date(package):
    with pytest.raises(SystemExit, match=f"linux-aarch64/{package}.*no line `support`"):
        release.check_support(f"{LOCK}linux-aarch64/{package}-c_0.conda 22\n", date(2027, 1, 1))


def test_the_lock_records_the_support_of_every_package():
    release.check_support((release.ROOT / "deploy/python.lock").read_text(), date.min)


def test_the_commit_s_date_decides_and_not_the_clock(tmp_path, monkeypatch):
    monkeypatch.setattr(release, "ROOT", tmp_path)
    (tmp_path / "deploy").mkdir()
    (tmp_path / "deploy/python.lock").write_text(LOCK.replace("2030", "2020"))

    def build(committed):
        variables = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": committed}
        commit = "git init -q; git -c user.name=a -c user.email=a@example.net commit -q --allow-empty -m a"
        subprocess.run(["sh", "-ec", commit], cwd=tmp_path, env=variables, check=True)
        release.build(tmp_path / "missing", helm="helm", revision="1")

    monkeypatch.setenv("GIT_DIR", str(tmp_path / ".git"))
    with pytest.raises(FileNotFoundError, match="missing"):  # The first step after the check.
        build("2020-01-08T00:30:00+01:00")
    with pytest.raises(SystemExit, match="2020-04-08"):
        build("2020-01-09T00:30:00+00:00")
