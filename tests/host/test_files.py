"""The bounded reader of local files."""

import os

import pytest

from keycluster.host.files import FileTooLong, read_file


def test_a_file_may_be_as_long_as_its_limit(tmp_path) -> None:
    (tmp_path / "file").write_bytes(b"12345")
    assert read_file(tmp_path / "file", 5) == b"12345"
    with pytest.raises(FileTooLong) as refused:
        read_file(tmp_path / "file", 4)
    assert (refused.value.filename, refused.value.strerror) == (str(tmp_path / "file"), "longer than 4 bytes")


def test_a_pipe_is_read_to_its_end() -> None:
    reading, writing = os.pipe()
    os.write(writing, b"content")
    os.close(writing)
    assert read_file(f"/dev/fd/{reading}") == b"content"
    os.close(reading)
