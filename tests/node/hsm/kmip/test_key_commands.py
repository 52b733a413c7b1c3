"""`hsm kmip-key` creates and lists a group's keys with a client's certificate."""

import json
import re
import shutil
import socket
from contextlib import asynccontextmanager

import pytest
from kmip.core import enums

from keycluster.cli.hsm import kmip_connection, kmip_keys
from keycluster.cli.main import main
from keycluster.node.hsm.kmip import life, object_store
from keycluster.node.hsm.kmip.pinned_names import PIN
from keycluster.node.hsm.kmip.spec import Operation, ResultReason, RevocationReason, Tag
from keycluster.node.hsm.kmip.ttlv import ITEMS_MAX, MESSAGE_BYTES_MAX, enumeration, structure, text
from keycluster.node.hsm.tenant import KnownCluster, write_known, write_tenant
from tests.support.node.hsm.kmip.kmip_cluster import (
    Files,
    attribute,
    call,
    create,
    in_thread,
    kmip_cluster,
    name,
    named,
)
from tests.support.node.hsm.kmip.pykmip_client import Algorithm, client
from tests.support.ports import free_address

pytestmark = pytest.mark.slow

PASSPHRASE = "correct horse battery"


class Desk:
    """Runs commands beside a cluster."""

    def __init__(self, cluster, folder, capsys):
        self.cluster, self.folder, self._capsys = cluster, folder, capsys
        disk, entropy = cluster.hsm.environment.disk, cluster.hsm.environment.entropy
        write_tenant(folder / "tenant", cluster.hsm.tenant, PASSPHRASE.encode(), disk=disk, entropy=entropy)
        (folder / "passphrase").write_text(PASSPHRASE)
        self.officer = ["--tenant", str(folder / "tenant"), "--passphrase-file", str(folder / "passphrase")]

    async def run(self, *words, status=0):
        self._capsys.readouterr()
        found = await in_thread(main, ["hsm", *words])
        printed = self._capsys.readouterr()
        assert found == status, printed
        return printed.out + printed.err

    async def issue(self, name, *options, status=0):
        out = self.folder / name.replace("/", "-")
        return await self.run("kmip-cert", "issue", name, *self.officer, "--out", str(out), *options, status=status)

    async def keys(self, *words, client="ceph-admin", place=0, address=None, status=0):
        address = address or f"127.0.0.1:{self.cluster.port(place)}"
        options = ["--client", str(self.folder / client), "--address", address]
        return await self.run("kmip-key", *words, *options, status=status)

    async def listed(self, **options):
        return json.loads(await self.keys("list", "--json", **options))["Objects"]


@pytest.fixture(autouse=True)
def _unhardened(monkeypatch):
    """The commands would otherwise change the test process permanently."""
    monkeypatch.setattr("keycluster.cli.hsm.hsm_commands.hardened", lambda: None)


@asynccontextmanager
async def desk_with_admin(folder, capsys):
    async with kmip_cluster(folder) as cluster:
        desk = Desk(cluster, folder, capsys)
        await desk.issue("ceph/admin", "--operations", "create,locate,get-attributes")
        yield desk


async def test_a_key_belongs_to_the_group_and_is_active_replicated_and_logged(tmp_path, capsys):
    async with desk_with_admin(tmp_path, capsys) as desk:
        uid = (await desk.keys("create", "photos")).strip()
        made = json.loads(await desk.keys("create", "Füße", "--bits", "128", "--json"))
        newer, older = await desk.listed(place=1)
        assert (newer["Id"], newer["Names"], newer["Bits"]) == (made["Id"], ["Füße"], 128)
        assert older.pop("Created") > 0
        assert older == {
            "Id": uid, "Names": ["photos"], "Type": "symmetric-key", "Algorithm": "AES", "Bits": 256, "State": "active",
            "IsPinned": True,
        }  # fmt: skip
        entry = next(each for each in await desk.cluster.log(0) if each.operation == "KMIP Create")
        assert (entry.client, entry.subject, entry.outcome) == ("kmip/ceph/admin", uid, "")
        await desk.issue("other")
        assert await desk.listed(client="other") == []
        await desk.issue("ceph/gateway", "--operations", "locate,get")
        assert "doesn't permit Create" in await desk.keys("create", "more", client="ceph-gateway", status=1)


async def test_a_name_is_never_used_twice(tmp_path, capsys, monkeypatch):
    def destroy(files, port, uid):
        with client(files, port) as kmip:
            kmip.revoke(enums.RevocationReasonCode.CESSATION_OF_OPERATION, uid)
            kmip.destroy(uid)

    async def overlook(*_):
        """Acts like a member that hasn't yet received another member's key."""

    async with desk_with_admin(tmp_path, capsys) as desk:
        uid = (await desk.keys("create", "photos")).strip()
        assert "another object has this name" in await desk.keys("create", "photos", place=1, status=1)
        await in_thread(destroy, desk.cluster.certify("kmip/ceph/shredder"), desk.cluster.port(0), uid)
        assert "a destroyed object has the name photos" in await desk.keys("create", "photos", status=1)
        assert [each["State"] for each in await desk.listed()] == ["destroyed"]
        first = (await desk.keys("create", "logs")).strip()
        monkeypatch.setattr(life, "check_names", overlook)
        assert f"concurrently gave the name logs to {first}" in await desk.keys("create", "logs", status=1)
        assert "warning: 2 objects have the name logs" in await desk.keys("list")


@pytest.mark.parametrize("is_pinned_later", [False, True])
async def test_no_client_moves_changes_or_reuses_a_pinned_name(tmp_path, capsys, monkeypatch, is_pinned_later):
    async with kmip_cluster(tmp_path) as cluster:
        desk, (first, second) = Desk(cluster, tmp_path, capsys), cluster.hsm.running.values()
        await desk.issue("db/admin")
        if is_pinned_later:
            uid = named((await call(first, *create(name("photos")))).payload[-1].value)
            assert [each["IsPinned"] for each in await desk.listed(client="db-admin")] == [False]
            assert "no key has the name" in await desk.keys("pin", "typo", client="db-admin", status=1)
            for _ in range(2):
                assert (await desk.keys("pin", "photos", client="db-admin")).strip() == uid.value
        else:
            uid = named((await desk.keys("create", "photos", client="db-admin")).strip())
        other = named((await call(second, *create(name("other")))).payload[-1].value)
        for operation, *fields in (
            (Operation.REKEY,),
            (Operation.MODIFY_ATTRIBUTE, name("renamed")),
            (Operation.ADD_ATTRIBUTE, name("second")),
            (Operation.DELETE_ATTRIBUTE, text(Tag.ATTRIBUTE_NAME, "Name")),
            (Operation.MODIFY_ATTRIBUTE, attribute(PIN.name, text(0, "no"))),
            (Operation.DELETE_ATTRIBUTE, text(Tag.ATTRIBUTE_NAME, PIN.name)),
        ):
            refusal = (await call(second, operation, [uid, *fields])).refusal
            assert (refusal.reason, "pinned" in str(refusal)) == (ResultReason.PERMISSION_DENIED, True)
        assert (await call(second, Operation.ADD_ATTRIBUTE, [uid, attribute("x-team", text(0, "a"))])).payload
        assert (await call(second, Operation.LOCATE, [name("photos")])).payload == (uid,)

        reason = enumeration(Tag.REVOCATION_REASON_CODE, RevocationReason.KEY_COMPROMISE)
        assert (await call(second, Operation.REVOKE, [uid, structure(Tag.REVOCATION_REASON, reason)])).payload
        assert (await call(second, Operation.DESTROY, [uid])).payload
        with monkeypatch.context() as patch:  # Making room must not forget the name.
            patch.setattr(object_store, "OBJECTS_MAX", 2)
            assert "limit" in str((await call(second, *create())).refusal)
        for reuse in (
            create(name("photos")),
            (Operation.MODIFY_ATTRIBUTE, [other, name("photos")]),
            (Operation.REKEY, [other, structure(Tag.TEMPLATE_ATTRIBUTE, name("photos"))]),
        ):
            assert "another object has this name" in str((await call(second, *reuse)).refusal)
        assert (await call(second, Operation.REKEY, [other])).payload


async def test_without_a_second_az_no_key_is_created(tmp_path, capsys):
    async with desk_with_admin(tmp_path, capsys) as desk:
        await desk.keys("create", "first")
        await desk.cluster.hsm.stop(1)
        assert "TooFewCopies" in await desk.keys("create", "photos", status=1)
        await desk.cluster.hsm.start(1)
        await desk.cluster.hsm.until_all_serve()
        await desk.keys("create", "photos")
        assert [each["Names"] for each in await desk.listed(place=1)] == [["photos"], ["first"]]


async def test_the_list_has_all_pages_and_escapes_names(tmp_path, capsys, monkeypatch):
    def create(files, port):
        with client(files, port) as kmip:
            return [kmip.create(Algorithm.AES, 256, name=name) for name in (None, "a", "b", "\x1b[2J")]

    assert min(ITEMS_MAX, MESSAGE_BYTES_MAX // 48) - 100 > kmip_keys.PAGE_ITEMS
    monkeypatch.setattr(kmip_keys, "PAGE_ITEMS", 2)
    async with desk_with_admin(tmp_path, capsys) as desk:
        uids = await in_thread(create, desk.cluster.certify("kmip/ceph/app"), desk.cluster.port(0))
        assert [each["Id"] for each in await desk.listed()] == uids[::-1]
        table = await desk.keys("list")
        assert "\x1b" not in table
        assert re.search(rf"\\x1b\[2J +{uids[-1]} +symmetric-key +AES-256 +pre-active", table)


async def test_bad_input_gets_a_clear_error(tmp_path, capsys, monkeypatch):
    async with desk_with_admin(tmp_path, capsys) as desk:
        await desk.keys("create", "n" * 255)
        for bad in ("", "n" * 256, "a\nb", "\udcff"):
            assert "1 to 255 printable characters" in await desk.keys("create", bad, status=1)
        assert "is not an address" in await desk.keys("list", address="127.0.0.1", status=1)
        assert "Connection refused" in await desk.keys("list", address=free_address(), status=1)
        assert "ca.pem: No such file" in await desk.keys("list", client="missing", status=1)
        for file, content, error in (
            ("client.key", "nothing", "its unencrypted client.key"),
            ("ca.pem", "Füße", "its unencrypted client.key"),
            ("ca.pem", (tmp_path / "ceph-admin/client.pem").read_text(), "isn't trusted"),
        ):
            shutil.copytree(tmp_path / "ceph-admin", tmp_path / "broken", dirs_exist_ok=True)
            (tmp_path / "broken" / file).write_text(content)
            assert error in await desk.keys("list", client="broken", status=1)
        monkeypatch.setattr(kmip_connection, "REQUEST_S_MAX", 0.2)
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            assert "timed out" in await desk.keys("list", address=address, status=1)


async def test_the_officer_allows_extractable_key_pairs(tmp_path, capsys, monkeypatch):
    def fetch_private_key(files, port):
        with client(files, port) as kmip:
            return kmip.get(kmip.create_key_pair(Algorithm.RSA, 2048)[1]).key_format_type

    flag = "--extractable-key-pairs"
    async with desk_with_admin(tmp_path, capsys) as desk:
        known = KnownCluster(desk.cluster.hsm.tenant.cluster_id, desk.cluster.hsm.officer.members)
        write_known(tmp_path / "tenant", known, disk=desk.cluster.hsm.environment.disk)
        assert "needs create-key-pair" in await desk.issue("b", flag, "--operations", "get", status=1)
        assert "up to 47 letters" in await desk.issue("b" * 48, flag, status=1)
        await desk.issue("b" * 47, flag)
        made = json.loads(await desk.issue("barbican", flag, "--operations", "create-key-pair,get", "--json"))
        files = Files(made["Certificate"], made["Key"], made["Ca"])
        assert await in_thread(fetch_private_key, files, desk.cluster.port(0)) is enums.KeyFormatType.PKCS_8
        listed = json.loads(await desk.run("kmip-cert", "list", *desk.officer, "--json"))["Certificates"]
        permitted = {each["Client"] for each in listed if each["ExtractableKeyPairs"]}
        assert permitted == {"kmip/barbican", "kmip/" + "b" * 47}
