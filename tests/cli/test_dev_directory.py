"""`keycluster dev` in a directory that isn't empty."""

from pathlib import Path

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.directory import check_new, check_own, remove_endpoints
from keycluster.cli.dev.settings import DevSettings
from keycluster.node.common.identity.pki import AuthorityName, new_authority, to_pem
from keycluster.node.common.system.environment import RealClock, RealEntropy

SETTINGS = DevSettings("123456789012", "AKIAKEYCLUSTERTESTS1", "secret", {"us-east-1": []})


@pytest.mark.parametrize("name", ["endpoints.json", "ca.pem", "dev.log"])
def test_a_new_region_writes_over_nothing(name: str, tmp_path: Path) -> None:
    """A user's file that is in the way is named. Other files don't matter."""
    (tmp_path / "notes.txt").write_text("mine")
    check_new(tmp_path)
    (tmp_path / name).write_text("mine")
    with pytest.raises(CommandFailed, match=f"{name} is not from `keycluster dev`"):
        check_new(tmp_path)
    (tmp_path / "dev.json").write_text("{}")
    check_new(tmp_path)


def test_files_that_took_the_place_of_its_own_are_kept(tmp_path: Path) -> None:
    """It recognises its own files by their access key and their CAs' names."""
    clock, entropy = RealClock(), RealEntropy()
    endpoints, ca_file = tmp_path / "endpoints.json", tmp_path / "ca.pem"
    own, other = (
        to_pem(new_authority(AuthorityName.CLIENT, region, entropy=entropy, now=clock.wall()).certificate)
        for region in ("us-east-1", "eu-west-1")
    )
    check_own(tmp_path, SETTINGS)
    endpoints.write_text('{"access_key_id": "AKIAKEYCLUSTERTESTS1"}')
    ca_file.write_text(own)
    check_own(tmp_path, SETTINGS)
    remove_endpoints(tmp_path, SETTINGS)
    assert not endpoints.exists()
    for path, content in (
        (ca_file, (own + other).encode()),
        (ca_file, b"mine"),
        (endpoints, b'{"access_key_id": "AKIA"}'),
        (endpoints, b'{"access_key_id": "no UTF-8: \xb4"}'),
    ):
        path.write_bytes(content)
        with pytest.raises(CommandFailed, match=f"{path.name} is not from"):
            check_own(tmp_path, SETTINGS)
        remove_endpoints(tmp_path, SETTINGS)
        assert path.read_bytes() == content
        path.unlink()
