"""The recipes of docs/integrations/storage.md work as printed, and rotation and revocation do as the page says."""

import json
import re
import shlex
import textwrap

import pytest
from kmip.core import enums
from kmip.pie.exceptions import KmipOperationFailure

from tests.support.integrations.ceph import Ceph
from tests.support.integrations.recipes import Recipe, workstation
from tests.support.integrations.servers import seaweedfs_options, server
from tests.support.node.hsm.kmip.kmip_cluster import Files
from tests.support.node.hsm.kmip.pykmip_client import client
from tests.support.paths import TESTS
from tests.support.ports import free_port
from tests.support.programs import prefix_of
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(600)

PAGE = TESTS.parent / "docs/integrations/storage.md"


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    options = ("--nodes", "1", "--hsm", "2")
    with workstation(tmp_path_factory.mktemp("storage"), "aws", "jq", "tofu", options=options) as shell:
        yield shell


def scripts_of(shell, heading, program=None):
    """Saves a recipe's files, and returns its scripts with the program's directory on the path."""
    recipe = Recipe(heading, PAGE)
    shell.save(recipe.files)
    return [path_of(program) + script if program else script for script in recipe.scripts]


def path_of(program):
    return f"PATH={prefix_of(program)}/bin:$PATH\n"


def check_uses_both_materials(shell, user):
    """Waits until the audit trail shows that the user has encrypted with the key material of two rotations."""

    def materials():
        found = shell.run(f"keycluster audit query my-region --caller {user} --succeeded --json 2>/dev/null || :")
        records = [json.loads(line) for line in found.splitlines()]
        encryptions = [each for each in records if each["eventName"] in ("Encrypt", "GenerateDataKey")]
        return {each["additionalEventData"]["keyMaterialId"] for each in encryptions}

    wait_for(lambda: len(materials()) == 2, seconds_max=60)


def test_ceph(shell):
    configure, upload, rotate, revoke = scripts_of(shell, "Ceph")
    ceph, read = Ceph(shell), "aws --profile ceph s3 cp s3://photos/{} -"
    port = int(shell.region.read()["hsm"]["kmip"]["addresses"][0].rpartition(":")[2])

    def files(directory):
        return Files(*(str(shell.directory / directory / name) for name in ("client.pem", "client.key", "ca.pem")))

    shell.run(configure)
    with ceph.running():
        assert shell.run(upload).endswith("\na photo\n")
        stored = ceph.run("""
            pool="rados --pool default.rgw.buckets.data"
            $pool get "$($pool ls | grep photo.txt)" - | od -An -tx1 | tr -d ' \\n'
        """)
        assert len(stored) == 2 * len("a photo\n")
        assert bytes.fromhex(stored) != b"a photo\n"
        assert shell.run(rotate).endswith("\na photo\n")
        assert shell.run(read.format("new.txt")) == "a photo\n"

        listed = shell.run("source kmip.env; keycluster hsm kmip-key list --client ceph-admin --address $member --json")
        uids = {each["Names"][0]: each["Id"] for each in json.loads(listed)["Objects"]}
        certificates = json.loads(shell.run("source kmip.env; keycluster hsm kmip-cert list $officer --json"))
        group = [each for each in certificates["Certificates"] if each["Client"].split("/")[1] == "ceph"]
        assert {name for each in group for name in each["Operations"]} == {"create", "locate", "get", "get-attributes"}
        for directory, reason in (
            ("ceph-admin", "doesn't permit Rekey"),
            ("ceph-gateway", "doesn't permit Rekey"),
            ("my-region/hsm/kmip", "ITEM_NOT_FOUND"),
        ):
            with client(files(directory), port) as kmip, pytest.raises(KmipOperationFailure, match=reason):
                kmip.rekey(uids["photos-1"])

        # Even a certificate that permits everything neither moves a name nor stops Ceph with Revoke.
        shell.run("source kmip.env; keycluster hsm kmip-cert issue ceph/unlimited --out unlimited $officer")
        with client(files("unlimited"), port) as kmip:
            kmip.revoke(enums.RevocationReasonCode.KEY_COMPROMISE, uids["photos-1"], compromise_occurrence_date=1)
            with pytest.raises(KmipOperationFailure, match="pinned"):
                kmip.rekey(uids["photos-2"])
        assert shell.run(read.format("photo.txt")) == "a photo\n"
        assert shell.run(read.format("new.txt")) == "a photo\n"

        assert "download failed" in shell.run(revoke, status=1)
        log = shell.run("source kmip.env; keycluster hsm log hsm1 $officer")
        assert re.search(r"kmip/ceph/gateway .*KMIP Locate .*PermissionDenied", log)


def test_seaweedfs(shell):
    port = free_port()
    scripts = (each.replace("8333", str(port)) for each in scripts_of(shell, "SeaweedFS", "seaweedfs"))
    configure, serve, upload, rotate, revoke = scripts
    shell.run(configure)
    with server(shell, serve.rstrip() + seaweedfs_options(port), "weed", port):
        assert shell.run(upload).endswith("\na report\n")
        volumes = list((shell.directory / "seaweedfs-data").glob("reports_*.dat"))
        assert volumes
        assert not [path for path in volumes if b"a report" in path.read_bytes()]
        assert shell.run(rotate).endswith("\na report\n")
        check_uses_both_materials(shell, "seaweedfs")
        assert "download failed" in shell.run(revoke, status=1)
        assert shell.run(f"keycluster key enable alias/seaweedfs\n{upload.splitlines()[-1]}").endswith("\na report\n")


def test_opentofu_state(shell):
    apply, rotate, replace, revoke = scripts_of(shell, "OpenTofu state")
    assert 'password = "correct horse"' in shell.run(apply)
    state = (shell.directory / "state/terraform.tfstate").read_text()
    assert "encrypted_data" in state
    assert "correct horse" not in state
    assert shell.run(rotate).endswith('\n"correct horse"\n')
    check_uses_both_materials(shell, "state")
    assert shell.run(replace).endswith('\n"correct horse"\n')
    assert "DisabledException" in shell.run(revoke, status=1)


def in_one_process(shell, program, user, source):
    """Runs Python as a recipe's user. It can call `disable()` to disable that recipe's key."""
    disable = "import os\ndef disable(): assert not os.system('env -i PATH=$PATH $disable >/dev/null')\n"
    return shell.run(
        f"""{path_of(program)}
        keycluster key enable alias/{user}
        export disable="keycluster key disable alias/{user} --endpoints $KEYCLUSTER_ENDPOINTS"
        eval "$(keycluster env --endpoints {user}.json)"
        python -c {shlex.quote(disable + textwrap.dedent(source))}
        """
    )


def test_parquet(shell):
    write, rotate, revoke = scripts_of(shell, "Parquet", "pyarrow")
    rows = "[{'card': '4111 1111'}]\n"
    assert shell.run(write).endswith(rows)
    stored = (shell.directory / "old.parquet").read_bytes()
    assert stored.endswith(b"PARE")
    assert b"4111" not in stored
    assert shell.run(rotate).endswith(rows * 2)
    check_uses_both_materials(shell, "tables")
    assert "DisabledException" in shell.run(revoke, status=1)
    source = """
        from datetime import timedelta
        from tables import Kms, connection, pe, pq, read
        factory = pe.CryptoFactory(lambda _: Kms())
        settings = pe.DecryptionConfiguration(cache_lifetime=timedelta(milliseconds=1))
        def read_with_one_factory():
            properties = factory.file_decryption_properties(connection, settings)
            return pq.ParquetFile("old.parquet", decryption_properties=properties).read(use_threads=False)
        read("old.parquet")
        read_with_one_factory()
        disable()
        print(read_with_one_factory().to_pylist())
        try:
            read("old.parquet")
        except Exception as error:
            print("DisabledException" in str(error))
    """
    assert in_one_process(shell, "pyarrow", "tables", source).endswith(f"{rows}True\n")


def test_tink_keysets_for_columns(tmp_path):
    section = (TESTS.parent / "docs/keys/columns.md").read_text().partition("\n## Compact")[2]
    program, output = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    (tmp_path / "columns.py").write_text(program)
    with workstation(tmp_path) as shell:
        shell.run("keycluster key create --alias alias/emails")
        assert shell.run(f'eval "$(keycluster env)"; {prefix_of("tink")}/bin/python columns.py') == output
        replacement = """
            from columns import *
            old = kms.describe_key(KeyId="alias/emails")["KeyMetadata"]["Arn"]
            kms.update_alias(AliasName="alias/emails", TargetKeyId=kms.create_key()["KeyMetadata"]["Arn"])
            rewrap_keyset("deterministic")
            kms.disable_key(KeyId=old)
            reloaded = load_keyset("deterministic").primitive(daead.DeterministicAead)
            print(reloaded.decrypt_deterministically(blob, b"customers.email"))
        """
        shell.save({"replace.py": textwrap.dedent(replacement)})
        printed = shell.run(f'rm *.keyset; eval "$(keycluster env)"; {prefix_of("tink")}/bin/python replace.py')
        assert printed == f"{output}b'user@example.com'\n"


def test_column_moves_to_a_key_in_a_custom_key_store(shell, monkeypatch):
    page = (TESTS.parent / "docs/keys/columns.md").read_text().partition("\n## Compact")[0]
    commands, program = ("".join(re.findall(f"```{kind}\n(.*?)```", page, re.DOTALL)) for kind in ("sh", "python"))
    shell.run(commands)
    monkeypatch.chdir(shell.directory)
    exec(program, names := {})
    with names["client"] as kms:
        names["store"]({101: "new@example.com"})
        for _ in range(2):  # The second time, neither key has a material id.
            old = kms.describe_key(key_id="alias/emails").key_metadata.arn
            store = shell.region.read()["hsm"]["custom_key_store_id"]
            new = kms.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store).key_metadata.arn
            kms.update_alias(alias_name="alias/emails", target_key_id=new)
            assert names["re_encrypt"]() == 0
            kms.disable_key(key_id=old)
            assert names["find"]("new@example.com") == [101]
    names["engine"].dispose()


def test_tink(shell):
    encrypt, rotate, replace, revoke = scripts_of(shell, "Tink", "tink")
    assert shell.run(encrypt).endswith("\nan order\n")
    assert b"an order" not in (shell.directory / "old.enc").read_bytes()
    assert shell.run(rotate).endswith("\nan order\n")
    check_uses_both_materials(shell, "envelopes")
    assert shell.run(replace).endswith("\nan order\n")
    assert "DisabledException" in shell.run(revoke, status=1)
    source = """
        from envelopes import decrypt
        ciphertext = open("old.enc", "rb").read()
        decrypt(ciphertext, b"orders")
        disable()
        try:
            decrypt(ciphertext, b"orders")
        except Exception as error:
            print("DisabledException" in str(error))
    """
    assert in_one_process(shell, "tink", "envelopes", source).endswith("True\n")
