"""The officer certifies KMIP's clients from the command line."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.cluster.types import SECOND
from keycluster.node.common.identity.pki import NODE_VALIDITY
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.kmip.clients import NoKmipClient, client_of
from keycluster.node.hsm.tenant import new_client, new_tenant, write_tenant
from tests.support.node.hsm.kmip.kmip_cluster import Files

PASSPHRASE = "correct horse battery"


@pytest.fixture
def tenant(tmp_path: Path) -> list[str]:
    """Returns the options that open a tenant's directory."""
    environment = real_environment()
    made = new_tenant(entropy=environment.entropy, now=environment.clock.wall())
    folder, passphrase = tmp_path / "tenant", tmp_path / "passphrase"
    write_tenant(folder, made, PASSPHRASE.encode(), disk=environment.disk, entropy=environment.entropy)
    passphrase.write_text(PASSPHRASE)
    return ["--tenant", str(folder), "--passphrase-file", str(passphrase)]


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "keycluster", "hsm", *words], check=False, capture_output=True, text=True, timeout=60
    )


@pytest.mark.slow
@pytest.mark.real_argon2
def test_a_client_gets_its_files(tenant: list[str], tmp_path: Path) -> None:
    command = ["kmip-cert", "issue", "payments/db1", *tenant, "--out", str(tmp_path / "db1"), "--json"]
    made = json.loads(run(*command).stdout)
    assert (made["Client"], made["SeesObjectsOf"]) == ("kmip/payments/db1", "payments")
    context = Files(made["Certificate"], made["Key"], made["Ca"]).context()
    assert context.cert_store_stats()["x509_ca"] == 1
    assert Path(made["Key"]).stat().st_mode & 0o777 == 0o600
    again = run(*command)
    assert again.returncode == 1
    assert "has a client's files already" in again.stderr


def test_a_certificate_ends() -> None:
    """Expiry also applies to open connections, although TLS checks the dates only once."""
    environment = real_environment()
    cluster = new_tenant(entropy=environment.entropy, now=environment.clock.wall())
    now = environment.clock.wall()
    certificate = new_client(cluster, "kmip/db", entropy=environment.entropy, now=now).certificate
    assert client_of(certificate, now_s=now // SECOND).owner == "db"
    with pytest.raises(NoKmipClient, match="expired"):
        client_of(certificate, now_s=now // SECOND + int(NODE_VALIDITY.total_seconds()) + 1)
