"""The officer's commands for KMIP clients, users and keys, against members in this process, with PyKMIP as client."""

import io
import json
import sys
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.cli.common.hsm_tenant import unlock_tenant
from keycluster.cli.common.secret_input import read_secret, read_secret_variants
from keycluster.cluster.wire.hsm import KeyMade, MakeKey
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.tenant import TenantMissing, new_tenant, write_tenant
from tests.support.node.hsm.desk import PASSPHRASE
from tests.support.node.hsm.kmip.kmip_cluster import Files, in_thread
from tests.support.node.hsm.kmip.pykmip_client import create, get

DENIED = "PERMISSION_DENIED"


@pytest.mark.slow
async def test_certificates_are_revoked_one_by_one_or_with_their_name(desk, tmp_path: Path) -> None:
    async with desk() as officer:
        cluster = officer.cluster

        async def refusals(files: Files) -> set[str]:
            return {await in_thread(get, files, cluster.port(place), uid) for place in (0, 1)}

        never_seen = cluster.certify("kmip/pay/db")  # As release 0.2.0 issued it: nobody has a record.
        first, serial = await officer.certify("pay/db", "first")
        uid = await in_thread(create, first, cluster.port(0))

        key = rsa.generate_private_key(65537, 2048)  # vSphere's key is of this type.
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "officer")])
        request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, SHA256())
        csr = tmp_path / "db.csr"
        csr.write_text(request.public_bytes(Encoding.PEM).decode(), encoding="utf-16", newline="\r\n")
        (tmp_path / "db.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        made = await officer.run("kmip-cert", "issue", "pay/db", "--csr", str(csr), "--out", str(tmp_path / "second"))
        assert sorted(path.name for path in (tmp_path / "second").iterdir()) == ["ca.pem", "client.pem"]
        second = Files(made["Certificate"], str(tmp_path / "db.key"), made["Ca"])

        assert "there is no certificate 1234" in await officer.run("kmip-cert", "revoke", "12:34", status=1)
        for words in (
            ("kmip-cert", "revoke", serial),
            ("service-user", "delete", "kmip/pay/db"),
            ("service-user", "delete", "kmsuser"),
        ):
            assert (await officer.run(*words, "--dry-run"))["DryRun"]
            assert "no" in await officer.run(*words[:2], f"{words[2]}0", "--dry-run", status=1)
        assert await refusals(first) == {""}
        await officer.run("kmip-cert", "revoke", f"serial=00{serial.upper()}")
        assert (await refusals(first), await refusals(second)) == ({DENIED}, {""})
        assert await officer.states() == {serial: "revoked", made["Serial"]: "valid"}

        for name in ("kmip/pay", "kmip/pay/bd"):
            assert "there is no KMIP client" in await officer.run("service-user", "delete", name, status=1)
        assert (await officer.run("service-user", "delete", "kmip/pay/db"))["CertificatesRevoked"]
        third, _ = await officer.certify("pay/db", "third")
        assert "is blocked" in officer.stderr
        await officer.run("service-user", "set", "kmip/pay/db")
        assert [await refusals(files) for files in (never_seen, second, third)] == [{DENIED}, {DENIED}, {""}]
        assert sorted((await officer.states()).values()) == ["revoked"] * 3 + ["valid"]

        bad = await officer.run("kmip-cert", "issue", "x", "--csr", second.key, "--out", str(tmp_path / "x"), status=1)
        assert "not a certificate signing request" in bad
        assert "too long" in await officer.run("kmip-cert", "issue", "x" * 60, "--out", str(tmp_path / "x"), status=1)


@pytest.mark.slow
async def test_reads_work_while_a_member_is_down_and_say_which(desk) -> None:
    """Reads also work at a member that waits for the other one. Deleting a missing key is an error."""
    async with desk() as officer:
        hsm, key = officer.cluster.hsm, bytes(range(16))
        async with hsm.link(0) as link:
            await link.ask(MakeKey(key), KeyMade)
        assert "there is no key" in await officer.run("cluster-key", "delete", "0" * 32, status=1)
        assert "there is no key" in await officer.run("cluster-key", "delete", "0" * 32, "--dry-run", status=1)
        [listed] = (await officer.run("cluster-key", "list"))["Keys"]
        assert "0 encryptions" in (await officer.run("cluster-key", "delete", listed["Key"], "--dry-run"))["Target"]
        await hsm.stop(0)
        await hsm.stop(1)
        assert "no member responds" in await officer.run("service-user", "list", status=1)
        await hsm.start(1)
        for group, count in (("service-user", 1), ("cluster-key", 1), ("kmip-cert", 0)):
            listed, missing = (await officer.run(group, "list", status=1)).values()
            assert (len(listed), missing) == (count, ["hsm-a"])
            assert "hsm-a is missing" in officer.stderr


class FullDisk(io.StringIO):
    def write(self, text: str) -> int:
        if "Password" in text:
            self.password = json.loads(text)["Password"]
            raise OSError(28, "No space left on device")
        return len(text)


@pytest.mark.slow
async def test_a_password_that_cant_be_shown_is_revoked(desk) -> None:
    async with desk() as officer:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stdout", stdout := FullDisk())
            assert "has been revoked" in await officer.run("service-user", "set", "kmsuser", status=1)
        officer.cluster.hsm.password = stdout.password
        with pytest.raises(Exception, match="the password is wrong"):
            async with officer.cluster.hsm.link(0):
                pass


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r\na note\r\n"])
def test_a_secret_is_read_as_editors_save_it(tmp_path: Path, encoding: str, end: str) -> None:
    (tmp_path / "secret").write_bytes(f"pass wörd{end}".encode(encoding))
    assert read_secret(tmp_path / "secret", "") == "pass wörd"


@pytest.mark.slow
def test_the_tenants_directory(tmp_path: Path) -> None:
    """It opens if release 0.2.0 took a BOM for part of its passphrase. A foreign ca.pem isn't replaced."""
    environment = real_environment()
    disk, entropy = environment.disk, environment.entropy
    tenant = new_tenant(entropy=entropy, now=environment.clock.wall())
    (tmp_path / "passphrase").write_text(PASSPHRASE, encoding="utf-8-sig")
    write_tenant(tmp_path / "old", tenant, (tmp_path / "passphrase").read_bytes(), disk=disk, entropy=entropy)
    assert unlock_tenant(tmp_path / "old", read_secret_variants(tmp_path / "passphrase", ""), disk=disk) == tenant
    (tmp_path / "ca.pem").write_text("a region's")
    with pytest.raises(TenantMissing, match="choose another directory"):
        write_tenant(tmp_path, tenant, PASSPHRASE.encode(), disk=disk, entropy=entropy)
    assert (tmp_path / "ca.pem").read_text() == "a region's"
