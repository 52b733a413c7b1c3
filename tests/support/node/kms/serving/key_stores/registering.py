"""Registers an HSM cluster with an in-process region, using the officer's real command."""

import json
import sys
from pathlib import Path
from typing import Any

import trio

from keycluster.cluster.schema.region.rotation import load_authority
from keycluster.node.common.identity.pki import AuthorityName, to_pem
from keycluster.node.hsm.tenant import KnownCluster, write_known, write_tenant
from tests.support.node.hsm.cluster_in_process import HsmCluster
from tests.support.node.kms.region_in_process import ACCESS_KEY, RegionInProcess

PASSPHRASE = "the officer's pass phrase"


def write_endpoints(folder: Path, region: RegionInProcess, access_key=ACCESS_KEY) -> Path:
    """Writes the region's endpoints file and returns its path."""
    [name, *_] = region.running
    authority = load_authority(region.node(name).request_server.context.view, AuthorityName.CLIENT)
    assert authority is not None
    (folder / "ca.pem").write_text(to_pem(authority.certificate))
    nodes = [{"id": one, "az": "a", "native": region.config(one).native.advertised} for one in region.running]
    content = {
        "regions": {region.name: {"nodes": nodes}},
        "access_key_id": access_key.access_key_id,
        "secret_access_key": access_key.secret,
        "ca_file": str(folder / "ca.pem"),
    }
    path = folder / "endpoints.json"
    path.write_text(json.dumps(content))
    return path


async def register(cluster: HsmCluster, region: RegionInProcess, folder: Path) -> Any:
    """Returns the output of `keycluster hsm register --json`."""
    tenant, disk = folder / "tenant", cluster.environment.disk
    if not tenant.exists():
        write_tenant(tenant, cluster.tenant, PASSPHRASE.encode(), disk=disk, entropy=cluster.environment.entropy)
    write_known(tenant, KnownCluster(cluster.cluster_id, tuple(cluster.members)), disk=disk)
    (folder / "passphrase").write_text(PASSPHRASE)
    command = [sys.executable, "-m", "keycluster", "hsm", "register", "--json", "--tenant", str(tenant)]
    command += ["--passphrase-file", str(folder / "passphrase"), "--endpoints", str(write_endpoints(folder, region))]
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)
