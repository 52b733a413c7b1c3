"""The build's one rule for replacing bytes."""

import pytest

from tools import tree
from tools.binaries import replace_bytes
from tools.python_runtime import ARCHITECTURES

PREFIX = b"/home/conda/" + b"placehold_" * 5


def test_strings_are_replaced_in_place(tmp_path):
    strings = [b"first", PREFIX + b"/ssl", b"-I" + PREFIX + b"/a " + PREFIX + b"/b", b"last", b""]
    (file := tmp_path / "library").write_bytes(binary := b"\0".join(strings))
    replace_bytes(file, PREFIX, b"/dev/null")
    found = [file.read_bytes()[binary.index(string + b"\0") :].partition(b"\0")[0] for string in strings[:-1]]
    assert found == [b"first", b"/dev/null/ssl", b"-I/dev/null/a /dev/null/b", b"last"]


def test_a_final_zero_protects_longer_strings_and_the_next_one(tmp_path):
    (file := tmp_path / "library").write_bytes(b"/lib64\0/lib\0next\0")
    replace_bytes(file, b"/lib\0", b"/a\0")
    assert file.read_bytes() == b"/lib64\0/a\0\0\0next\0"


def test_text_isn_t_padded(tmp_path):
    (file := tmp_path / "module.py").write_bytes(b"prefix = '" + PREFIX + b"'\n")
    replace_bytes(file, PREFIX, b"/dev/null", is_text=True)
    assert file.read_bytes() == b"prefix = '/dev/null'\n"


@pytest.mark.parametrize("is_text", [False, True])
def test_missing_bytes_fail_the_build(tmp_path, is_text):
    (file := tmp_path / "library").write_bytes(b"other\0")
    with pytest.raises(SystemExit, match="library doesn't have b'old'"):
        replace_bytes(file, b"old", b"new", is_text=is_text)


def test_a_longer_string_fails_the_build(tmp_path):
    (file := tmp_path / "library").write_bytes(b"old\0next\0")
    with pytest.raises(SystemExit, match="doesn't fit"):
        replace_bytes(file, b"old", b"longer")


def test_a_wheel_of_cryptography_that_was_built_elsewhere_fails_the_build(tmp_path, monkeypatch):
    def install(*_):
        for name in (*tree.UNUSED, "botocore/data", "cryptography/hazmat/bindings"):
            (tmp_path / name).mkdir(parents=True, exist_ok=True)
        (tmp_path / "cryptography/hazmat/bindings/_rust.abi3.so").write_bytes(b'OPENSSLDIR: "/opt/elsewhere"\0')

    monkeypatch.setattr(tree, "run", install)
    with pytest.raises(SystemExit, match=r"_rust\.abi3\.so doesn't have b'/opt/pyca"):
        tree._install_packages(tmp_path, ARCHITECTURES["amd64"], tmp_path / "keycluster.whl")
