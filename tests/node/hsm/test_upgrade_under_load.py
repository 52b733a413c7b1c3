"""A cluster of 0.8.0 is upgraded member by member, taken back, upgraded and rotated. Its clients keep their release."""

import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from kmip.pie.exceptions import KmipOperationFailure

from keycluster.cluster.wire.hsm import HSM_LINK_VERSION, OLDEST_LINK_VERSION
from tests.support.full import FULL
from tests.support.node.hsm import application_load
from tests.support.node.hsm.kmip.pykmip_client import Algorithm, client
from tests.support.node.hsm.mixed_cluster import NEW, MixedCluster
from tests.support.region.dev_region import DevRegion
from tests.support.released import released_python
from tests.support.waiting import wait_for

PASSWORD = "a crypto password"
ROUNDS = 10 if FULL else 3
"""The rounds that every client completes before and after each member's stop."""
WAIT_S_MAX = 120


class ThreadLoad:
    """Repeats a round of calls until the file `stop` exists, or a call fails."""

    def __init__(self, one_round, folder: Path) -> None:
        self.rounds, self.failure = 0, ""
        self._thread = threading.Thread(target=self._run, args=(one_round, folder / "stop"))
        self._thread.start()

    def _run(self, one_round, stop: Path) -> None:
        try:
            while not stop.exists():
                one_round()
                self.rounds += 1
        except Exception as error:  # noqa: BLE001
            self.failure = repr(error)

    def join(self) -> None:
        self._thread.join(WAIT_S_MAX)


class ApplicationLoad:
    def __init__(self, python: Path, name: str, folder: Path) -> None:
        self._output = folder / f"{name}.log"
        with self._output.open("wb") as output:
            command = [python, "-P", application_load.__file__, "web.toml", PASSWORD]
            self._process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)

    @property
    def rounds(self) -> int:
        return self._output.read_text().count("round\n")

    @property
    def failure(self) -> str:
        return self._output.read_text()[-2_000:] if self._process.poll() else ""

    def join(self) -> None:
        try:
            self._process.wait(WAIT_S_MAX)
        finally:
            self._process.kill()


def kmip_round(cluster: MixedCluster, files):
    def call(operation):
        """A KMIP client has a list of servers, and tries the next if one is down or not ready."""
        ports.append(ports.pop(0))
        errors = []
        for port in ports:
            try:
                with client(files, port) as kmip:
                    return operation(kmip)
            except KmipOperationFailure as refusal:
                if refusal.reason.name != "GENERAL_FAILURE":
                    raise
                errors.append(refusal)
            except (OSError, EOFError) as error:
                errors.append(error)
        raise AssertionError(errors)

    def one_round() -> None:
        uid = call(lambda kmip: kmip.create(Algorithm.AES, 256))
        assert len({call(lambda kmip: kmip.get(uid).value) for _ in ports}) == 1

    ports = list(cluster.ports.values())
    return one_round


def key_store_round(kms, store: str):
    def new_key() -> str:
        return kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=store)["KeyMetadata"]["KeyId"]

    def one_round() -> None:
        for blob in (first, kms.encrypt(KeyId=new_key(), Plaintext=b"secret")["CiphertextBlob"]) * 5:
            assert kms.decrypt(CiphertextBlob=blob)["Plaintext"] == b"secret"

    first = kms.encrypt(KeyId=new_key(), Plaintext=b"secret")["CiphertextBlob"]
    return one_round


def connected_store(kms, cluster: MixedCluster, created) -> str:
    store = kms.create_custom_key_store(
        CustomKeyStoreName="ours",
        CloudHsmClusterId=created["ClusterId"],
        TrustAnchorCertificate=(cluster.folder / "tenant/ca.pem").read_text(),
        KeyStorePassword=created["Password"],
    )["CustomKeyStoreId"]
    kms.connect_custom_key_store(CustomKeyStoreId=store)
    wait_for(lambda: kms.describe_custom_key_stores()["CustomKeyStores"][0]["ConnectionState"] == "CONNECTED")
    return store


def link_versions(cluster: MixedCluster) -> list[int]:
    return [member["LinkVersion"] for member in cluster.officer(NEW, "status")["Members"]]


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_no_call_fails_while_a_cluster_is_upgraded_member_by_member(tmp_path: Path, monkeypatch) -> None:
    old = released_python("0.8.0")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "password").write_text(PASSWORD)
    with ExitStack() as stack:
        region = DevRegion(tmp_path / "region", "--nodes", "1", python=old)
        stack.callback(region.stop)
        kms = region.start().boto3(region.node("n1"))
        cluster = MixedCluster(tmp_path, stack)
        created = cluster.officer(old, "init", "--config", "a.toml")
        cluster.start(old, "a")
        for name in "bc":
            cluster.officer(old, "join", "--config", f"{name}.toml")
            cluster.start(old, name)
            cluster.until_all_serve()
        cluster.officer(old, "register", "--endpoints", str(region.endpoints_file))
        cluster.officer(old, "enable-applications")
        cluster.officer(old, "user", "create", "web", "--password-file", "password")
        serial = cluster.officer(old, "user", "credentials", "web", "--out", "web.toml")["Serial"]
        files = cluster.certify(old, "db", "db")

        assert link_versions(cluster) == [OLDEST_LINK_VERSION] * 3
        loads = {}

        def stop_loads() -> None:
            (tmp_path / "stop").touch()
            for load in loads.values():
                load.join()

        def wait_for_rounds() -> None:
            wanted = {load: load.rounds + ROUNDS for load in loads.values()}
            wait_for(
                lambda: all(load.failure or load.rounds >= count for load, count in wanted.items()),
                seconds_max=WAIT_S_MAX,
            )
            assert not {name: load.failure for name, load in loads.items() if load.failure}

        stack.callback(stop_loads)
        loads["kmsuser"] = ThreadLoad(key_store_round(kms, connected_store(kms, cluster, created)), tmp_path)
        loads["KMIP"] = ThreadLoad(kmip_round(cluster, files), tmp_path)
        loads["old application"] = ApplicationLoad(old, "old", tmp_path)
        loads["new application"] = ApplicationLoad(NEW, "new", tmp_path)
        for release, version in ((NEW, HSM_LINK_VERSION), (old, OLDEST_LINK_VERSION), (NEW, HSM_LINK_VERSION)):
            for name in "abc":
                wait_for_rounds()
                cluster.stop(name)
                wait_for_rounds()
                cluster.start(release, name)
                cluster.until_all_serve()
                if name == "b":  # Either release's commands work on a mixed cluster.
                    for python in (old, NEW):
                        reset = cluster.officer(python, "user", "reset", "web", "--password-file", "password")
                        assert reset["Missing"] == []
            assert link_versions(cluster) == [version] * 3
        wait_for_rounds()
        rotate = "rotate", "--backup", "rotated.backup", "--shares-to", "shares"
        assert cluster.officer(NEW, *rotate, "--confirm", cluster.officer(NEW, *rotate)["Confirm"])["Missing"] == []
        cluster.start(NEW, "a")  # The old clients must also be able to connect again.
        cluster.until_all_serve()
        cluster.stop("b")
        wait_for_rounds()
        cluster.start(NEW, "b")
        cluster.until_all_serve()
        stop_loads()
        print({name: load.rounds for name, load in loads.items()}, "rounds")
        assert not {name: load.failure for name, load in loads.items() if load.failure}

        assert cluster.officer(NEW, "user", "revoke", serial)["Missing"] == []
        refused = ApplicationLoad(old, "refused", tmp_path)
        refused.join()
        assert "has revoked these credentials" in refused.failure
