"""Application keys beside release 0.3.0: its members during an upgrade, its stored keys, and its client afterwards."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes, ContentType
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism, Operation, Usage
from keycluster.cluster.wire.pkcs11 import CKM
from tests.support.client import pkcs11_application
from tests.support.node.hsm.applications import PASSWORD
from tests.support.node.hsm.mixed_cluster import NEW, MixedCluster
from tests.support.released import released_python

LIBRARY = f"""
from pathlib import Path
from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.client.hsm.pkcs11.library import Library
from keycluster.client.hsm.pkcs11.mechanisms import RequestedMechanism
from keycluster.client.hsm.pkcs11.operations import CKA, CKO
from keycluster.client.hsm.pkcs11.mechanisms import CKM

library = Library(HsmClient(read_credentials(Path("web.toml"))), "web")
[session] = library.open_session(0, 6)
library.login(session, 1, b"web:{PASSWORD}")

def generate(label, more):
    names = {{CKA.TOKEN: True, CKA.LABEL: label, CKA.ID: label}}
    public = names | {{CKA.EC_PARAMS: {pkcs11_application.P256!r}}}
    return library.generate_key_pair(session, RequestedMechanism(CKM.EC_KEY_PAIR_GEN, ()), public, names | more)[1]

def find(template):
    library.find_objects_init(session, template)
    [found] = library.find_objects(session, 100)
    library.find_objects_final(session)
    return found
"""
"""Calls the PKCS #11 library of the interpreter's release."""


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_new_rules_cover_old_keys_and_clients_and_new_kinds_wait_for_all_members(tmp_path: Path) -> None:
    old = released_python("0.3.0")
    (tmp_path / "password").write_text(PASSWORD)

    def library(python, script):
        subprocess.run([python, "-I", "-c", LIBRARY + script], cwd=tmp_path, check=True)

    def command(python, user, line):
        words = [python, "-m", "keycluster", "hsm", "key", *line.split(), "--json", "--password-file", "password"]
        done = subprocess.run([*words, "--credentials", f"{user}.toml"], cwd=tmp_path, capture_output=True, check=False)
        return json.loads(done.stdout or done.stderr)

    with ExitStack() as stack:
        cluster = MixedCluster(tmp_path, stack)
        for name, verb in (("a", "init"), ("b", "join")):
            cluster.officer(old, verb, "--config", f"{name}.toml")
            cluster.start(old, name)
        cluster.until_all_serve()
        cluster.officer(old, "enable-applications")
        for user in ("web", "other"):
            cluster.officer(old, "user", "create", user, "--password-file", "password")
            cluster.officer(old, "user", "credentials", user, "--out", f"{user}.toml")
        library(old, 'generate(b"ca", {CKA.DESTROYABLE: False})')
        aes = bytes.fromhex(command(old, "web", "generate aes --type aes-128")["Name"])
        planted = command(old, "other", f"generate ca --type p-256 --id {b'ca'.hex()}")["Name"]
        command(old, "other", "share ca web")

        web = stack.enter_context(HsmClient(read_credentials(tmp_path / "web.toml")))
        web.log_in("web", PASSWORD)
        new_kinds = (
            lambda: web.generate_key(KeyType.HMAC, Usage.SIGN, Attributes()),
            lambda: web.generate_key(KeyType.SECP256K1, Usage.SIGN, Attributes()),
            lambda: web.store(ContentType.DATA, b"data", Attributes()),
            lambda: web.generate_key(KeyType.AES_128, Usage.ENCRYPT, Attributes("cbc"), mechanisms=[CKM.AES_CBC]),
        )
        cluster.start(NEW, "a")
        cluster.until_all_serve()
        for create in new_kinds:
            with pytest.raises(HsmRefusal, match=r"b must first run release 0\.4\.0"):
                create()
        assert "b must first run" in cluster.officer(NEW, "user", "allow", "web", "all-aes-modes")["error"]
        library(NEW, 'generate(b"pair", {})')
        assert command(NEW, "web", "share aes other")["Missing"] == []
        cluster.start(old, "a")  # Nothing so far prevents a downgrade.
        for name in "ab":
            cluster.start(NEW, name)
            cluster.until_all_serve()

        assert cluster.officer(NEW, "enable-applications") == {"Missing": []}
        assert cluster.officer(NEW, "user", "allow", "web", "all-aes-modes")["Missing"] == []
        for create in new_kinds:
            create()
        with pytest.raises(HsmRefusal, match="allows only CKM_AES_GCM"):
            web.use(aes, Operation(Mechanism.AES_CBC_ENCRYPT, bytes(16), nonce=bytes(16)))
        labels = {each["Label"] for each in command(old, "web", "list")["Objects"]}
        assert labels == {"ca", "aes", "pair", "cbc", planted}
        library(old, 'assert len(find({CKA.CLASS: CKO.PRIVATE_KEY, CKA.ID: b"ca"})) == 1')
        library(old, 'library.set_attribute_value(session, find({CKA.ID: b"pair"})[0], {CKA.LABEL: b"renamed"})')
        assert "CKA_DESTROYABLE false" in command(old, "web", "delete ca")["error"]
        assert command(old, "web", f"unshare {planted} web")["Missing"] == []
