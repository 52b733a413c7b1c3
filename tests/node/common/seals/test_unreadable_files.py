"""A sealed file that can't be read is never reported as a wrong passphrase."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from keycluster.cli.common.officer_keys import _private_key
from keycluster.node.common.identity.pki import new_private_key
from keycluster.node.common.seals import source
from keycluster.node.common.seals.sealing import RESEALED_NAME, SEALED_NAME, SealError, new_passphrase_seal, seal_bytes
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.hsm.tenant import OFFICER_NAME, TenantMissing, open_tenant

ENTROPY, PASSPHRASE = RealEntropy(), b"the right passphrase"


class DenyingDisk(RealDisk):
    """File modes wouldn't stop a test that runs as root."""

    def __init__(self, name):
        super().__init__()
        self._name = name

    def read(self, path):
        if path.name == self._name:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return super().read(path)


def sealed(passphrase=PASSPHRASE):
    return seal_bytes(new_private_key(ENTROPY), new_passphrase_seal(passphrase, entropy=ENTROPY), entropy=ENTROPY)


def test_a_tenant_directory(tmp_path):
    (tmp_path / OFFICER_NAME).write_bytes(sealed())
    with pytest.raises(TenantMissing, match=f"{OFFICER_NAME}: Permission denied"):
        open_tenant(tmp_path, PASSPHRASE, disk=DenyingDisk(OFFICER_NAME))


@pytest.mark.parametrize("has_slots", [False, True])
@pytest.mark.parametrize(("name", "other"), [(SEALED_NAME, RESEALED_NAME), (RESEALED_NAME, SEALED_NAME)])
def test_a_node_during_a_change_of_its_passphrase(tmp_path, monkeypatch, name, other, has_slots):
    (tmp_path / name).write_bytes(sealed())
    (tmp_path / other).write_bytes(sealed(b"the other passphrase"))
    monkeypatch.setattr(source, "read_passphrase", lambda _: PASSPHRASE)
    monkeypatch.setattr(source, "uses_slots", lambda *_: has_slots)
    config = SimpleNamespace(node="n", data=tmp_path, seal=SealConfig(kind=SealKind.PASSPHRASE))
    with pytest.raises(SealError, match=f"{name}: Permission denied"):
        source.open_seal(config, disk=DenyingDisk(name))


def test_an_officers_key_from_a_pipe_is_read_only_once(tmp_path):
    (tmp_path / "passphrase").write_bytes(PASSPHRASE)
    reading, writing = os.pipe()
    with open(writing, "wb") as pipe:
        pipe.write(sealed())
    with open(reading):
        assert _private_key(Path(f"/dev/fd/{reading}"), tmp_path / "passphrase").key_size == 256
