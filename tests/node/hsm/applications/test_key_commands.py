"""`hsm enable-applications`, `hsm user` and `hsm key`, as docs/hsm/applications.md uses them."""

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256, SHA384
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.cli.hsm.application_commands import KEY_TYPES, OPTIONS, USAGES
from keycluster.cli.main import main
from keycluster.cluster.wire.hsm_applications import UserOption
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.hsm.tenant import KnownCluster, write_known, write_tenant
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster


class HsmShell:
    """Runs `keycluster hsm … --json` in a thread. Each method returns the result, or the error message."""

    def __init__(self, hsm: HsmCluster, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys
        disk, tenant = hsm.environment.disk, Path("tenant").absolute()
        write_tenant(tenant, hsm.tenant, b"a long passphrase", disk=disk, entropy=hsm.environment.entropy)
        write_known(tenant, KnownCluster(hsm.cluster_id, tuple(hsm.members)), disk=disk)
        Path("passphrase").write_text("a long passphrase\n")

    async def officer(self, line: str, status: int = 0):
        return await self._run(f"{line} --tenant tenant --passphrase-file passphrase", status)

    async def user(self, name: str, line: str, status: int = 0):
        return await self._run(f"{line} --credentials {name}.toml --password-file {name}.password", status)

    async def add_user(self, name: str) -> str:
        """Returns the serial number of the user's credentials."""
        write(f"{name}.password", (await self.officer(f"user create {name}"))["Password"].encode())
        return (await self.officer(f"user credentials {name} --out {name}.toml"))["Serial"]

    async def _run(self, line: str, status: int):
        self._capsys.readouterr()
        found = await trio.to_thread.run_sync(main, ["hsm", *line.split(), "--json"])
        out, err = self._capsys.readouterr()
        assert found == status, err
        if "{\n" in out:  # The members' log lines are there too.
            return json.JSONDecoder().raw_decode(out[out.index("{\n") :])[0]
        return json.loads(err.splitlines()[-1])["error"]


def write(name: str, content: bytes) -> None:
    Path(name).write_bytes(content)


def read(name: str) -> bytes:
    return Path(name).read_bytes()


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keycluster.cli.hsm.hsm_commands.hardened", lambda: None)
    monkeypatch.chdir(tmp_path)


def certificate_for(request: x509.CertificateSigningRequest, serial: int) -> bytes:
    day = datetime(2030, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(request.subject, request.subject, request.public_key(), serial, day, day)
    return builder.sign(ec.generate_private_key(ec.SECP256R1()), SHA256()).public_bytes(Encoding.PEM)


def test_the_arguments_offer_every_key_type_and_usage() -> None:
    assert tuple(KeyType) == KEY_TYPES
    assert tuple(UserOption) == OPTIONS
    assert tuple(flag.name.lower() for flag in Usage) == USAGES


@pytest.mark.slow
async def test_a_key_is_generated_certified_shared_and_deleted(tmp_path: Path, capsys) -> None:
    async with hsm_cluster(tmp_path) as hsm:
        shell = HsmShell(hsm, capsys)
        assert "enable-applications" in await shell.officer("user create web", 1)
        assert await shell.officer("enable-applications") == {"Missing": []}
        serial, _ = await shell.add_user("web"), await shell.add_user("ci")
        assert (tmp_path / "web.toml").stat().st_mode & 0o077 == 0
        assert "exists" in await shell.officer("user credentials web --out web.toml", 1)
        assert "no crypto user" in await shell.officer("user credentials wbe --out other.toml", 1)

        key = await shell.user("web", "key generate tls --type p-256")
        assert (key["Type"], key["Usage"], key["Owner"]) == ("p-256", ["sign"], "web")
        assert "exists already" in await shell.user("web", "key generate tls --type p-256", 1)
        assert "can only sign and derive" in await shell.user("web", "key generate x --type p-256 --usage encrypt", 1)
        await shell.user("web", "key csr tls --subject-name CN=example.com --san example.com --san ::1 --out tls.csr")
        request = x509.load_pem_x509_csr(read("tls.csr"))
        assert request.is_signature_valid
        assert len(request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value) == 2
        for number in (1, 2):
            write("tls.pem", certificate_for(request, number))
            await shell.user("web", "key certificate tls --in tls.pem")

        assert "there is no key" in await shell.user("ci", "key sign tls --in tls.csr --out signature", 1)
        await shell.user("web", "key share tls ci")
        assert [each["Type"] for each in (await shell.user("ci", "key list"))["Objects"]] == ["p-256", "certificate"]
        assert (await shell.user("ci", "key certificate tls"))["Certificate"].encode() == read("tls.pem")
        await shell.user("ci", "key sign tls --in tls.csr --out signature")
        public_key = serialization.load_pem_public_key(
            (await shell.user("ci", "key public-key tls"))["PublicKey"].encode()
        )
        public_key.verify(read("signature"), read("tls.csr"), ec.ECDSA(SHA256()))
        assert "only the key's owner" in await shell.user("ci", "key delete tls", 1)
        await shell.user("web", "key unshare tls ci")
        assert (await shell.user("ci", "key list"))["Objects"] == []

        await shell.user("web", "key share tls ci")
        await shell.user("ci", "key generate tls --type p-256")
        await shell.user("ci", "key delete tls")
        assert "there is no key" in await shell.user("ci", "key unshare tls", 1)
        assert (await shell.user("ci", f"key unshare {key['Name']}"))["User"] == "ci"
        assert (await shell.user("ci", "key list"))["Objects"] == []

        assert "certificates: 1" in (await shell.user("web", "key delete tls --dry-run"))["Target"]
        assert "certificates: 2" in (await shell.officer("user delete web --with-keys --dry-run"))["Target"]
        assert key["Name"] in (await shell.user("web", "key unshare tls ci --dry-run"))["Target"]
        assert "others: hsm-b in AZ b, responds" in (await shell.officer("remove hsm-a --dry-run"))["Target"]
        assert "not a member" in await shell.officer("remove hsm-z --dry-run", 1)
        assert "'tls'" in (await shell.officer(f"user delete-key {key['Name']} --dry-run"))["Target"]
        assert "web" in (await shell.officer(f"user revoke {serial} --dry-run"))["Target"]
        assert "still owns" in await shell.officer("user delete web", 1)
        assert len((await shell.officer("user keys"))["Objects"]) == 2
        assert len((await shell.user("web", "key delete tls"))["Deleted"]) == 2
        assert (await shell.officer("user list"))["Users"][1]["Credentials"] == [serial]
        await shell.officer(f"user revoke {serial}")
        assert "revoked" in await shell.user("web", "key list", 1)
        await shell.officer("user delete web")


@pytest.mark.slow
async def test_keys_are_imported_and_bad_files_are_explained(tmp_path: Path, capsys) -> None:
    private_key = rsa.generate_private_key(65_537, 2_048)
    encryption = serialization.BestAvailableEncryption(b"a long passphrase")
    write("rsa.pem", private_key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, encryption))
    write(
        "ed.der", ed25519.Ed25519PrivateKey.generate().private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    )
    write("aes.bin", bytes(range(32)))
    async with hsm_cluster(tmp_path) as hsm:
        shell = HsmShell(hsm, capsys)
        await shell.officer("enable-applications")
        await shell.add_user("ca")
        for line, message in (
            ("key import root --in rsa.pem", "is encrypted"),
            ("key import root --in ed.der", "must be RSA"),
            ("key import root --in aes.bin", "is not a private key"),
            ("key import root --in ed.der --aes", "16, 24 or 32"),
            ("key import root --in aes.bin --aes --id xyz", "--id takes"),
            ("key import root --in rsa.pem --hmac", "has 1 to 64"),
            ("key generate root --type p-256 --mechanism CKM_AES_CBC", "no mechanism 'CKM_AES_CBC'"),
            ("key csr root --subject-name /CN=root", "not a valid subject"),
        ):
            assert message in await shell.user("ca", line, 1)
        assert "is not an HSM credentials file" in await shell._run("key list --credentials rsa.pem", 1)

        assert (await shell.user("ca", "key import root --in rsa.pem --key-passphrase-file passphrase"))["Imported"]
        await shell.user("ca", "key sign root --in ed.der --out signature --pss --hash sha384")
        pss = padding.PSS(padding.MGF1(SHA384()), padding.PSS.DIGEST_LENGTH)
        private_key.public_key().verify(read("signature"), read("ed.der"), pss, SHA384())
        request = (await shell.user("ca", "key csr root --subject-name CN=root"))["Request"]
        assert x509.load_pem_x509_csr(request.encode()).is_signature_valid
        data = await shell.user("ca", "key import data --in aes.bin --aes")
        assert "is an AES key" in await shell.user("ca", "key public-key data", 1)
        await shell.officer(f"user delete-key {data['Name']}")

        assert (await shell.user("ca", "key import mac --in aes.bin --hmac"))["Usage"] == ["sign", "verify"]
        cbc = await shell.user("ca", "key generate cbc --type aes-128 --mechanism CKM_AES_CBC")
        assert (data["Mechanisms"], cbc["Mechanisms"]) == (["CKM_AES_GCM"], ["CKM_AES_CBC"])
        for command, listed in (("allow", ["all-aes-modes"]), ("disallow", [])):
            await shell.officer(f"user {command} ca all-aes-modes")
            assert (await shell.officer("user list"))["Users"][0]["Options"] == listed

        write("new.password", b"another password\n")
        await shell.user("ca", "user change-password --new-password-file new.password")
        assert "password is wrong" in await shell.user("ca", "key delete root", 1)
        await shell.officer("user reset ca --password-file ca.password")
        await shell.user("ca", "key sign root --in ed.der --out signature --force")
        await shell.officer("user delete ca --with-keys")
        assert (await shell.officer("user keys"))["Objects"] == []


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
async def test_an_incomplete_list_doesnt_prove_that_a_label_is_absent(tmp_path: Path, capsys) -> None:
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        shell = HsmShell(hsm, capsys)
        await shell.officer("enable-applications")
        await shell.add_user("web")
        await shell.user("web", "key generate tls --type p-256")
        for place in (1, 2):
            await hsm.stop(place)
        await hsm.until(lambda: not hsm.running[0].others.reached)
        await shell.user("web", "key sign tls --in passphrase --out signature")
        for line in ("public-key new", "delete new", "delete new --dry-run", "unshare new ci", "certificate tls"):
            assert "behind or cut off" in await shell.user("web", f"key {line}", 1)
