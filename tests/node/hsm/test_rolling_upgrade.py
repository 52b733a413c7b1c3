"""An HSM cluster of release 0.2.0 is upgraded member by member, with real processes of both releases and PyKMIP."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from kmip.pie.exceptions import KmipOperationFailure

from tests.support.node.hsm.kmip.pykmip_client import Algorithm, client, create, get
from tests.support.node.hsm.mixed_cluster import NEW, MixedCluster
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.ports import free_address
from tests.support.released import released_python
from tests.support.waiting import wait_for

DENIED = "PERMISSION_DENIED"


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_cluster_is_upgraded_member_by_member(tmp_path: Path) -> None:
    old = released_python("0.2.0")
    with ExitStack() as stack:
        cluster = MixedCluster(tmp_path, stack)
        cluster.officer(old, "init", "--config", "a.toml")
        cluster.start(old, "a")
        cluster.officer(old, "join", "--config", "b.toml")
        cluster.start(old, "b")
        cluster.until_all_serve()
        db, stolen = cluster.certify(old, "g/db", "db"), cluster.certify(old, "g/app", "stolen")
        uids = [create(db, cluster.ports["a"])]

        def check_objects() -> None:
            cluster.until_all_serve()
            uids.extend(create(db, cluster.ports[name]) for name in cluster.running)
            for uid in uids:
                assert cluster.refusals(db, uid) == {""}
            for name in cluster.running:
                with client(db, cluster.ports[name]) as kmip:
                    assert kmip.locate() == uids[::-1]

        cluster.start(NEW, "a")
        check_objects()
        cluster.start(old, "a")  # A downgrade is possible until the first revocation.
        check_objects()
        cluster.start(NEW, "b")
        check_objects()

        # While a runs 0.2.0, no revocation is written, although b has a's report of the newer release.
        [listed] = cluster.officer(NEW, "kmip-cert", "list")["Certificates"]
        assert (
            "a must first run release 0.3.0" in cluster.officer(NEW, "kmip-cert", "revoke", listed["Serial"])["error"]
        )
        assert "there is no KMIP client" in cluster.officer(NEW, "service-user", "delete", "kmip/g/app")["error"]
        assert not cluster.officer(NEW, "service-user", "delete", "kmip/g/app", "--force")["CertificatesRevoked"]
        assert "stays shut out" in cluster.officer(NEW, "service-user", "set", "kmip/g/app")["error"]
        assert cluster.refusals(stolen, uids[0]) == {DENIED}
        assert cluster.refusals(cluster.certify(NEW, "g/new", "new"), uids[0]) == {""}
        assert len(cluster.officer(old, "keys", "list")["Keys"]) == 1
        assert (
            "a must first run release 0.3.0" in cluster.officer(NEW, "backup", "new-key", "--shares-to", "s")["error"]
        )

        # The old member serves a replacement key, blocks key pairs, and rejects a client that it couldn't limit.
        with client(db, cluster.ports["b"]) as kmip:
            uids.append(kmip.rekey(uids[0]))
            with pytest.raises(KmipOperationFailure, match=r"a must first run release 0\.3\.0"):
                kmip.create_key_pair(Algorithm.EC, 256)
        reader = cluster.certify(NEW, "g/reader", "reader", "--operations", "get")
        assert [get(reader, cluster.ports[name], uids[0]) for name in "ab"] == ["AUTHENTICATION_NOT_SUCCESSFUL", ""]
        cluster.officer(NEW, "join", "--config", "c.toml")
        cluster.start(NEW, "c")
        check_objects()
        assert cluster.officer(NEW, "remove", "a") == {"Node": "a", "Missing": []}
        cluster.stop("a")
        check_objects()

        replacement = cluster.certify(NEW, "g/app", "replacement")
        assert cluster.officer(old, "users", "set", "kmip/g/app")["Missing"] == []
        assert (cluster.refusals(stolen, uids[0]), cluster.refusals(replacement, uids[0])) == ({DENIED}, {""})
        assert cluster.officer(NEW, "kmip-cert", "revoke", listed["Serial"])["Missing"] == []
        assert cluster.refusals(db, uids[0]) == {DENIED}

        # A member of 0.2.0 that joins now would ignore the revocations, so it gets no records.
        (tmp_path / "d.toml").write_text(CONFIG.format(name="d", address=free_address()))
        cluster.officer(old, "join", "--config", "d.toml")
        cluster.start(old, "d")
        wait_for(lambda: all(b"upgrade it" in (tmp_path / f"{name}.out").read_bytes() for name in "bcd"))
        assert "no other member has answered" in cluster.officer(NEW, "status")["Members"][2]["Trouble"]
        assert "d must first run release 0.3.0" in cluster.officer(NEW, "enable-applications")["error"]
        cluster.start(NEW, "d")
        cluster.until_all_serve()
        assert cluster.officer(NEW, "enable-applications") == {"Missing": []}
        assert cluster.officer(NEW, "user", "create", "web")["Missing"] == []


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
def test_kmip_key_works_at_a_released_member_but_extractable_pairs_wait(tmp_path: Path, release: str) -> None:
    old = released_python(release)
    with ExitStack() as stack:
        cluster = MixedCluster(tmp_path, stack)
        cluster.officer(old, "init", "--config", "a.toml")
        cluster.start(old, "a")
        cluster.officer(old, "join", "--config", "b.toml")
        cluster.start(NEW, "b")
        cluster.until_all_serve()
        cluster.certify(NEW, "ceph/admin", "admin")

        def kmip_key(member: str, *words: str):
            options = ["--client", "admin", "--address", f"127.0.0.1:{cluster.ports[member]}", "--json"]
            command = [NEW, "-m", "keycluster", "hsm", "kmip-key", *words, *options]
            return json.loads(subprocess.check_output(command, cwd=tmp_path))

        uid = kmip_key("a", "create", "photos")["Id"]
        for member in "ab":
            assert [(each["Id"], each["State"]) for each in kmip_key(member, "list")["Objects"]] == [(uid, "active")]
        refused = cluster.officer(NEW, "kmip-cert", "issue", "barbican", "--out", "out", "--extractable-key-pairs")
        assert "extractable key pairs need release 0.4.0" in refused["error"]
