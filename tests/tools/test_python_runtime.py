"""The steps that need no download. `integrations/test_tarball.py` runs the result."""

import hashlib

import pytest

from tools import python_runtime
from tools.python_runtime import ARCHITECTURES

MODULE = f"lib/{python_runtime.PYTHON}/lib-dynload/_ssl.so"


def test_both_architectures_pin_the_same_versions():
    versions = [
        [path.partition("/")[2].rpartition("-")[0] for path, _ in python_runtime._pinned(architecture)]
        for architecture in ARCHITECTURES.values()
    ]
    differences = [pair for pair in zip(*versions, strict=True) if pair[0] != pair[1]]
    assert differences in ([], [("openssl-3.5.9", "openssl-3.6.5")])  # The lock explains this one.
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


@pytest.fixture
def tree(tmp_path):
    """Has only the strings that the build edits."""
    files = {
        "python": b"libz.so.1\0$ORIGIN/../lib\0last",
        "lib/libz.so.1": b"libz.so.1\0",
        "lib/libz.so.1.3": b"libz.so.1\0",
        "lib/libcrypto.so.3": b"libz.so.1\0libcrypto.so.3\0/dev/null/ssl/certs\0/dev/null/ssl/cert.pem\0",
        MODULE: b"libcrypto.so.3\0libc.so.6\0",
    }
    (tmp_path / MODULE).parent.mkdir(parents=True)
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    return tmp_path


def edit(tree):
    python_runtime._separate_libraries(tree)
    python_runtime._trust_the_host_s_cas(tree)


def test_the_libraries_get_their_own_names_and_the_host_s_cas(tree):
    edit(tree)
    assert {str(file.relative_to(tree)): file.read_bytes() for file in tree.rglob("*") if file.is_file()} == {
        "python": b"libz.kc.1\0$ORIGIN/lib\0\0\0\0last",
        "lib/libz.kc.1": b"libz.kc.1\0",
        "lib/libcrypto.kc.3": b"libz.kc.1\0libcrypto.kc.3\0/etc/ssl/certs\0\0\0\0\0\0/etc/pki/tls/cert.pem\0\0",
        MODULE: b"libcrypto.kc.3\0libc.so.6\0",
    }


@pytest.mark.parametrize(
    ("file", "old", "new", "error"),
    [
        ("python", b"../lib", b"../lib64", "python doesn't have .*ORIGIN"),
        ("lib/libz.so.1", b".so.1", b".so.2", "libz.so.1 doesn't have .*libz.so.1"),
        (MODULE, b".so.3", b".so.4", "Python doesn't name libcrypto"),
        ("lib/libcrypto.so.3", b"/ssl/certs", b"/tls/certs", "libcrypto.kc.3 doesn't have .*/ssl/certs"),
        ("lib/libcrypto.so.3", b"cert.pem", b"ca.pem", "libcrypto.kc.3 doesn't have .*/ssl/cert.pem"),
    ],
)
def test_a_changed_package_fails_the_build(tree, file, old, new, error):
    (tree / file).write_bytes((tree / file).read_bytes().replace(old, new))
    with pytest.raises(SystemExit, match=error):
        edit(tree)
