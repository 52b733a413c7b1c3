"""The steps that need no download. `integrations/test_tarball.py` runs the result."""

import hashlib

import pytest

from tools import python_runtime
from tools.python_runtime import ARCHITECTURES


def test_both_architectures_pin_the_same_versions():
    versions = [
        [path.partition("/")[2].rpartition("-")[0] for path, _ in python_runtime._pinned(architecture)]
        for architecture in ARCHITECTURES.values()
    ]
    assert versions[0] == versions[1]
    assert any(name.startswith(f"python-{python_runtime.PYTHON.removeprefix('python')}.") for name in versions[0])


def test_only_the_pinned_file_is_used(tmp_path, monkeypatch):
    monkeypatch.setattr(python_runtime, "ROOT", tmp_path)
    monkeypatch.setenv("CONDA_FORGE_URL", tmp_path.as_uri())
    pinned = hashlib.sha256(b"pinned").hexdigest()
    (tmp_path / "a.conda").write_bytes(b"other")
    with pytest.raises(SystemExit, match="doesn't have the checksum"):
        python_runtime._download("a.conda", pinned)
    (tmp_path / "a.conda").write_bytes(b"pinned")
    python_runtime._download("a.conda", pinned).write_bytes(b"damaged in the cache")
    assert python_runtime._download("a.conda", pinned).read_bytes() == b"pinned"


def test_the_build_s_paths_are_replaced_in_place():
    prefix = b"/home/conda/" + b"placehold_" * 5
    strings = [b"first", prefix + b"/ssl", prefix + b"/ssl/certs", b"-I" + prefix + b"/a " + prefix + b"/b", b"last"]
    replaced = python_runtime._without_prefix(binary := b"\0".join(strings), prefix)
    found = [replaced[binary.index(string + b"\0") :].partition(b"\0")[0] for string in strings[:-1]]
    assert found == [b"first", b"/dev/null/ssl", b"/etc/ssl/certs", b"-I/dev/null/a /dev/null/b"]
    assert replaced.index(b"last") == binary.index(b"last")
