"""The files that a complete or interrupted founding of a region leaves on disk."""

import stat
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keycluster.cli.common.bootstrap import init_region
from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.crypto.token import open_secret
from keycluster.cluster.environment import Environment
from keycluster.cluster.raft.messages import EntryKind, decode_membership_entry, encode_version
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.region.members import MemberRole, MemberState, load_member
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.rotation import load_authority, load_wrap
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.types import AccountId, NodeId
from keycluster.cluster.versions import KNOWN, OLDEST_SERVED
from keycluster.node.common.identity.pki import public_key_of, public_key_of_private
from keycluster.node.common.seals.sealing import SEALED_NAME
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import RealDisk, real_environment
from keycluster.node.kms.upkeep.data_directory import MARK_NAME, DirectoryTaken, is_unfinished, lock_data, open_stores
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret, InvalidAccessKey
from keycluster.node.kms.upkeep.membership.bootstrap import found_region
from tests.support.node.kms.region_on_disk import ACCOUNT, RegionOnDisk, node_config, secrets_on_disk

GIVEN = AccessKeySecret("AKIDEXAMPLEEXAMPLE", "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY")


@pytest.fixture
def environment() -> Environment:
    return real_environment()


@pytest.fixture
def region(tmp_path: Path) -> Iterator[RegionOnDisk]:
    region = RegionOnDisk(tmp_path)
    yield region
    region.close()


def files_below(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file()]


def test_first_entries_found_the_region(region: RegionOnDisk) -> None:
    """The log begins with the founding, the membership of one voter and the version, and all three apply."""
    founding, membership, version = region.first_entries
    assert (founding.index, founding.term, founding.kind) == (1, 1, EntryKind.COMMAND)
    assert (membership.index, membership.term, membership.kind) == (2, 1, EntryKind.MEMBERSHIP)
    assert (version.kind, version.payload) == (EntryKind.VERSION, encode_version(KNOWN.newest))
    assert decode_membership_entry(membership.payload).membership.voters == ("n1",)
    assert all(outcome.error_code is None for outcome in region.outcomes)
    assert region.view.membership.voters == ("n1",)
    record = load_region(region.view)
    assert record is not None
    assert (record.region, record.generation) == ("us-east-1", 1)


def test_first_member_is_pinned_with_its_keys(region: RegionOnDisk) -> None:
    """The row has the very keys that the node sealed for itself."""
    member, secrets = load_member(region.view, NodeId("n1")), region.secrets
    assert member is not None
    assert (member.state, member.role, member.wanted) == (MemberState.ACTIVE, MemberRole.VOTER, MemberRole.VOTER)
    assert member.identity_key == public_key_of_private(secrets.peer_key) == public_key_of(secrets.peer_certificate)
    assert member.certificates == (secrets.peer_certificate, secrets.native_certificate)
    assert load_wrap(region.view, 1, NodeId("n1")) is None


def test_authorities_and_access_key_are_stored_sealed(region: RegionOnDisk) -> None:
    """The state opens to the CAs' keys and the operator's secret, for who holds the generation."""
    for name, certificate in (("peer", region.secrets.peer_ca), ("client", region.secrets.client_ca)):
        authority = load_authority(region.view, name)
        assert authority is not None
        assert authority.certificate == certificate
        private_key = open_secret(region.keyring, Purpose.AUTHORITY, authority.private_key_sealed, owner=name.encode())
        assert public_key_of_private(private_key) == public_key_of(certificate)
    shown = region.founded.access_key
    access_key = load_access_key(region.view, shown.access_key_id)
    assert access_key is not None
    assert access_key.operator
    assert (access_key.account, access_key.principal) == (ACCOUNT, f"arn:aws:iam::{ACCOUNT}:root")
    owner = shown.access_key_id.encode()
    assert open_secret(region.keyring, Purpose.ACCESS_KEY, access_key.secret_sealed, owner=owner).decode() == (
        shown.secret
    )


def test_no_file_holds_a_secret(region: RegionOnDisk, tmp_path: Path) -> None:
    """A scan of every file for every secret of the founding finds the key file's alone; a planted one is found."""
    secrets = region.secrets
    hunted = [
        secrets.generations[0][1],
        secrets.peer_key,
        secrets.peer_key[36:68],  # The scalar inside PKCS #8.
        secrets.native_key[36:68],
        secrets.wrap_private,
        region.founded.access_key.secret.encode(),
        (tmp_path / "seals" / "n1").read_bytes(),
        *(region.keyring.purpose_key(1, purpose) for purpose in Purpose),
    ]

    def leaks() -> list[str]:
        contents = {path.name: path.read_bytes() for path in files_below(region.config.data)}
        return [name for name, content in contents.items() for secret in hunted if secret in content]

    assert leaks() == []
    (region.config.data / "planted").write_bytes(b"x" + secrets.peer_key[36:68] + b"y")
    assert leaks() == ["planted"]


def test_everything_is_private(region: RegionOnDisk, tmp_path: Path) -> None:
    """Files, including the seal, are 0600 and directories 0700, regardless of the umask."""
    for path in [*region.config.data.rglob("*"), *(tmp_path / "seals").rglob("*")]:
        expected = 0o700 if path.is_dir() else 0o600
        assert stat.S_IMODE(path.stat().st_mode) == expected, path


@pytest.mark.parametrize(
    ("held", "version"), [(None, KNOWN.newest), (OLDEST_SERVED, OLDEST_SERVED), (3, OLDEST_SERVED)]
)
@pytest.mark.parametrize("by_command", [False, True])
def test_a_region_is_in_its_version_before_it_first_serves(tmp_path, environment, held, version, by_command) -> None:
    config = replace(node_config(tmp_path, "n1"), hold_version=held)
    if by_command:
        init_region(config, account=ACCOUNT, endpoints=tmp_path / "endpoints.json", environment=environment)
    else:
        found_region(config, account=ACCOUNT, access_key=None, environment=environment)
    secrets = secrets_on_disk(config, environment)
    stores = open_stores(config, secrets, environment=environment)
    with closing(stores.log) as log, closing(stores.state) as state:
        state.apply(log.entries(log.first_index, log.last_index + 1, 1 << 20), apply_entry)
        state.refresh()
        assert (load_region(state.view).version, secrets.version) == (version, version)
    with pytest.raises(StoreDamaged, match="this is the log of node n1"):
        open_stores(replace(config, node=NodeId("n2")), secrets, environment=environment)


def test_given_access_key_is_used(tmp_path: Path, environment: Environment) -> None:
    """`dev` may supply the key. The result of the founding doesn't expose its secret."""
    founded = found_region(node_config(tmp_path, "n1"), account=ACCOUNT, access_key=GIVEN, environment=environment)
    assert founded.access_key == GIVEN
    assert GIVEN.secret not in repr(founded)


@pytest.mark.parametrize(
    ("account", "access_key"),
    [
        ("12345", None),
        ("12345678901x", None),
        (ACCOUNT, AccessKeySecret("short", GIVEN.secret)),
        (ACCOUNT, AccessKeySecret("AKID/EXAMPLEEXAMPLE", GIVEN.secret)),
        (ACCOUNT, AccessKeySecret(GIVEN.access_key_id, "short")),
        (ACCOUNT, AccessKeySecret(GIVEN.access_key_id, "sécret" * 5)),
    ],
)
def test_unfit_access_key_is_refused_before_anything_is_made(
    tmp_path: Path, environment: Environment, account: str, access_key: AccessKeySecret | None
) -> None:
    """A rejected founding leaves no directory, and its error contains no secret."""
    with pytest.raises(InvalidAccessKey) as raised:
        found_region(
            node_config(tmp_path, "n1"), account=AccountId(account), access_key=access_key, environment=environment
        )
    assert access_key is None or access_key.secret not in str(raised.value)
    assert files_below(tmp_path) == []


def test_learner_founds_no_region(tmp_path: Path, environment: Environment) -> None:
    """Somebody must vote."""
    with pytest.raises(ConfigError, match="first node must be a voter"):
        found_region(
            node_config(tmp_path, "n1", role="learner"), account=ACCOUNT, access_key=None, environment=environment
        )


def test_folder_with_a_node_is_never_touched(region: RegionOnDisk) -> None:
    """A second founding is refused and changes no byte."""
    before = {path: path.read_bytes() for path in files_below(region.config.data)}
    with pytest.raises(DirectoryTaken, match="holds a node already"):
        found_region(region.config, account=ACCOUNT, access_key=None, environment=region.environment)
    assert {path: path.read_bytes() for path in files_below(region.config.data)} == before


def test_store_without_its_secrets_is_never_touched(region: RegionOnDisk) -> None:
    """If node.sealed was lost, the remaining data may still be needed."""
    (region.config.data / SEALED_NAME).unlink()
    with pytest.raises(DirectoryTaken, match=r"log/log\.db"):
        found_region(region.config, account=ACCOUNT, access_key=None, environment=region.environment)


def test_folder_in_use_is_refused(tmp_path: Path, environment: Environment) -> None:
    """Founding fails while another process uses the directory."""
    config = node_config(tmp_path, "n1")
    environment.disk.make_folder(config.data)
    unlock = lock_data(config.data, environment.disk)
    with pytest.raises(DirectoryTaken, match="in use by another"):
        found_region(config, account=ACCOUNT, access_key=None, environment=environment)
    unlock()


class PowerCut(BaseException):
    """The process ends here."""


class CutDisk(RealDisk):
    """Simulates a crash just before or after the n-th disk operation."""

    def __init__(self, *, at: int, after: bool) -> None:
        super().__init__()
        self._left = at
        self._after = after

    def __getattribute__(self, name: str) -> Any:
        attribute = super().__getattribute__(name)
        return (
            self._cutting(attribute)
            if name in ("replace", "rename", "remove", "write_at", "make_folder")
            else (attribute)
        )

    def _cutting(self, change: Callable[..., None]) -> Callable[..., None]:
        def cut(*args: Any) -> None:
            self._left -= 1
            if self._left == 0 and not self._after:
                raise PowerCut
            change(*args)
            if self._left == 0:
                raise PowerCut

        return cut


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, True])
def test_interrupted_founding_can_be_repeated(tmp_path: Path, environment: Environment, after: bool) -> None:
    """After a crash at any disk operation, the region is either complete or can be founded again."""
    finished = False
    at = 0
    while not finished:
        at += 1
        config = node_config(tmp_path / str(at), "n1")
        cut_environment = replace(environment, disk=CutDisk(at=at, after=after))
        try:
            found_region(config, account=ACCOUNT, access_key=GIVEN, environment=cut_environment)
            finished = True
        except PowerCut:
            pass
        whole = (config.data / SEALED_NAME).exists() and not is_unfinished(config.data, environment.disk)
        if whole:
            assert secrets_on_disk(config, environment).node == "n1"
            continue
        found_region(config, account=ACCOUNT, access_key=GIVEN, environment=environment)
        assert not (config.data / MARK_NAME).exists()
        assert secrets_on_disk(config, environment).node == "n1"
    assert at > 8  # It was cut off at each of several changes.
