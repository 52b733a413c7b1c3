"""A certificate can limit a KMIP client to some operations."""

import json
import subprocess
import sys

import pytest
from kmip.pie.exceptions import KmipOperationFailure

from keycluster.node.common.identity.pki import from_pem
from keycluster.node.hsm.kmip.clients import NoKmipClient, owner_of
from keycluster.node.hsm.kmip.spec import Operation, QueryFunction, Tag
from keycluster.node.hsm.kmip.ttlv import enumeration
from keycluster.node.hsm.tenant import certified_name, write_tenant
from tests.support.node.hsm.kmip.kmip_cluster import Files, RawClient, answers, in_thread, kmip_cluster, request
from tests.support.node.hsm.kmip.pykmip_client import Algorithm, client, create, get

PASSPHRASE = "correct horse battery"


def issue(folder, operations):
    command = [sys.executable, "-m", "keycluster", "hsm", "kmip-cert", "issue", "db/reader", "--operations", operations]
    command += ["--tenant", "tenant", "--passphrase-file", "passphrase", "--out", str(folder / "reader"), "--json"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, timeout=60)
    return json.loads(done.stdout or done.stderr)


def use_as_reader(cluster, folder):
    assert "'gett' is not a KMIP operation" in issue(folder, "locate,gett")["error"]
    made = issue(folder, "get, Locate")
    assert (made["Client"], made["Operations"]) == ("kmip/db/reader", ["locate", "get"])
    files, port = Files(made["Certificate"], made["Key"], made["Ca"]), cluster.port(0)
    uid = create(cluster.certify("kmip/db/admin"), port)
    assert get(files, port, uid) == ""
    with client(files, port) as kmip:
        with pytest.raises(KmipOperationFailure, match=r"PERMISSION_DENIED.*doesn't permit Destroy"):
            kmip.destroy(uid)
        with pytest.raises(KmipOperationFailure, match="PERMISSION_DENIED"):
            kmip.create(Algorithm.AES, 256)
        assert kmip.locate() == [uid]
    with RawClient(files, port) as raw:
        query = Operation.QUERY, [enumeration(Tag.QUERY_FUNCTION, QueryFunction.OPERATIONS)]
        [(_, listed)] = answers(raw.ask(request(query)))
    permitted = {Operation.DISCOVER_VERSIONS, Operation.QUERY, Operation.LOCATE, Operation.GET}
    assert {each.value for each in listed} == permitted
    with pytest.raises(NoKmipClient):  # This is all that release 0.2.0 does with the certificate.
        owner_of(certified_name(from_pem((folder / "reader/client.pem").read_text())))
    return uid


@pytest.mark.slow
@pytest.mark.real_argon2
async def test_a_limited_client_gets_only_its_operations(tmp_path):
    async with kmip_cluster(tmp_path) as cluster:
        disk, entropy = cluster.hsm.environment.disk, cluster.hsm.environment.entropy
        write_tenant(tmp_path / "tenant", cluster.hsm.tenant, PASSPHRASE.encode(), disk=disk, entropy=entropy)
        (tmp_path / "passphrase").write_text(PASSPHRASE)
        uid = await in_thread(use_as_reader, cluster, tmp_path)
        [denied] = [each for each in await cluster.log(0) if each.operation == "KMIP Destroy"]
        assert (denied.client, denied.subject, denied.outcome) == ("kmip/db/reader", uid, "OperationNotPermitted")
