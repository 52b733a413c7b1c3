"""One region of real processes in two distant sites, and its applications. A node id's first letter is its site."""

import asyncio
import json
import shutil
import subprocess
import sys
import threading
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import boto3
from botocore.config import Config

from keycluster import AssumeRole, Credentials, SyncKeyClient, WebIdentity
from tests.support.ports import free_address
from tests.support.region.hosts import Hosts
from tests.support.token_issuer import SUBJECT, URL, TokenIssuer, key_set
from tests.support.waiting import wait_for

ROUND_TRIP_S = 0.030


async def _delay(reader, writer):
    later = partial(asyncio.get_running_loop().call_later, ROUND_TRIP_S / 2)
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            later(writer.write, data)
    await asyncio.sleep(ROUND_TRIP_S / 2)


async def _relay(target, reader, writer):
    with ExitStack() as opened, suppress(OSError):
        opened.callback(writer.close)
        far_reader, far_writer = await asyncio.open_connection(*target.split(":"))
        opened.callback(far_writer.close)
        ways = [asyncio.create_task(way) for way in (_delay(reader, far_writer), _delay(far_reader, writer))]
        for way in ways:
            opened.callback(way.cancel)
        await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)


class StandbySites(Hosts):
    def __init__(self, folder, names):
        """Configures all nodes that will ever run. Those of site `a` join as voters."""
        super().__init__(folder)
        (folder / "archive").mkdir()
        for name in names:
            role = "voter" if name[0] == "a" and "new" not in name else "learner"
            archive = f'[archive]\nobjects = "{folder}/archive"\n'
            self.configure(name, az=f"site-{name[0]}", role=role, processes=1, settings=archive)
        self.settings = {name: tomllib.loads((folder / name / "node.toml").read_text()) for name in names}
        self._relays = {name: free_address() for name in names}
        self._is_over = threading.Event()
        self._network = threading.Thread(target=lambda: asyncio.run(self._run_relays()))

    def __enter__(self):
        self._network.start()
        return self

    def __exit__(self, *_):
        self.end()
        self._is_over.set()
        self._network.join()

    async def _run_relays(self):
        servers = [
            await asyncio.start_server(partial(_relay, self.settings[name]["peer"]["listen"]), *address.split(":"))
            for name, address in self._relays.items()
        ]
        await asyncio.to_thread(self._is_over.wait)
        await asyncio.sleep(2 * ROUND_TRIP_S)
        for server in servers:
            server.close()

    def start(self, name):
        far = {self.settings[other]["peer"]["listen"]: to for other, to in self._relays.items() if other[0] != name[0]}
        program = (sys.executable, "-P", str(Path(__file__).with_name("distant_node.py")), json.dumps(far))
        super().start(name, program=program)

    def admin(self):
        return SyncKeyClient.from_endpoints(self.endpoints, timeout=60)

    def found(self, first, *others):
        shares = ("--shares", "2/3", "--shares-to", "shares")
        self.run("region", "init", *self.config(first), "--endpoints", str(self.endpoints), *shares)
        self.start(first)
        self.join(*others)

    def join(self, *names):
        with self.admin() as admin:
            for name in names:
                token = admin.issue_join_token(az=self.settings[name]["az"], role=self.settings[name]["role"]).token
                self.run("node", "join", *self.config(name), given=token.encode())
                self.start(name)
            # `endpoints update` omits a node that is still JOINING, and a new leader waits `CAUGHT_UP_NS` before its
            # first membership change. On a fast machine, all of the above takes less time than that.
            wait_for(lambda: {node.node_id for node in admin.list_nodes().nodes} >= set(names))
        self.run("endpoints", "update")
        for name in names:
            self.until_serves(name, self.settings[name]["role"])

    def until_serves(self, name, role):
        """Polls in this process, because a command for each poll would starve the nodes."""

        def serves():
            status = admin.at(name).node_status()
            return status.serving and status.role == role

        with self.admin() as admin:
            wait_for(serves)

    @contextmanager
    def balancer(self):
        """Yields the URL of an HAProxy in front of all nodes."""
        address, file = free_address(), self.folder / "haproxy.cfg"
        lines = ["listen kms", f"bind {address}", "maxconn 50", "retries 10", "option redispatch 1"]
        lines += [f"timeout {kind} 30s" for kind in ("connect", "client", "server")]
        lines += [f"server {name} {one['aws']['listen']} check inter 500" for name, one in self.settings.items()]
        file.write_text("\n".join(lines) + "\n")
        command = [shutil.which("haproxy") or "/usr/sbin/haproxy", "-q", "-n", "100", "-db", "-f", file]
        with subprocess.Popen(command) as process:
            try:
                yield f"http://{address}"
            finally:
                process.kill()


def _policy(**statement):
    return json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", **statement}})


class Applications:
    """Each one keeps creating a key, encrypting with it, decrypting, and trying a disabled key."""

    def __init__(self, revoked_blob):
        self.rounds, self.failures, self.blobs = Counter(), Counter(), []
        self.is_over = threading.Event()
        self._revoked_blob = revoked_blob

    def run(self, name, create, encrypt, decrypt):
        self.rounds[name] = 0
        while not self.is_over.wait(0.2):
            try:
                key = create()
                self.blobs.append(blob := encrypt(key))
                assert decrypt(blob) == decrypt(self.blobs[0]) == b"data"
                decrypt(self._revoked_blob)
                self.failures[name, "the disabled key works"] += 1
            except Exception as error:  # noqa: BLE001  # The test judges them.
                if type(error).__name__ == "DisabledException":
                    self.rounds[name] += 1
                else:
                    self.failures[name, type(error).__name__] += 1

    def all_work(self, rounds=3):
        before = self.rounds.copy()
        wait_for(
            lambda: sum(count >= before[name] + rounds for name, count in self.rounds.copy().items()) == 4,
            seconds_max=90,
            explain=lambda: (self.rounds, self.failures),
        )


def _native_calls(client):
    return (
        lambda: client.create_key().key_metadata.key_id,
        lambda key: client.encrypt(key_id=key, plaintext=b"data").ciphertext_blob,
        lambda blob: client.decrypt(ciphertext_blob=blob).plaintext,
    )


def _boto3_calls(client):
    return (
        lambda: client.create_key()["KeyMetadata"]["KeyId"],
        lambda key: client.encrypt(KeyId=key, Plaintext=b"data")["CiphertextBlob"],
        lambda blob: client.decrypt(CiphertextBlob=blob)["Plaintext"],
    )


def create_identities(sites, admin):
    iam, issuer, use = admin.iam, TokenIssuer("ES256"), _policy(Action=["kms:*", "sts:AssumeRole"], Resource="*")
    user = iam.create_user(user_name="app").user.arn
    iam.put_user_policy(user_name="app", policy_name="use", policy_document=use)
    key = iam.create_access_key(user_name="app").access_key
    iam.create_role(
        role_name="job", assume_role_policy_document=_policy(Action="sts:AssumeRole", Principal={"AWS": user})
    )
    admin.register_issuer(url=URL, keys=key_set(issuer))  # With its keys, so it is never contacted.
    sites.run("iam", "role", "create", "pod", "--issuer", URL, "--subject", SUBJECT)
    for role in ("job", "pod"):
        iam.put_role_policy(role_name=role, policy_name="use", policy_document=use)
    (token := sites.folder / "token").write_text(issuer.token(issuer.claims(time.time_ns())))
    own, roles = Credentials(key.access_key_id, key.secret_access_key), user.replace("user/app", "role")
    return {
        "access key": own,
        "role": AssumeRole(f"{roles}/job", source=own),
        "token": WebIdentity(f"{roles}/pod", token),
    }


@contextmanager
def applications(sites):
    """Runs our client with each kind of credentials, and boto3. Finally checks every ciphertext that they got."""
    with ExitStack() as stack:
        url, admin = stack.enter_context(sites.balancer()), stack.enter_context(sites.admin())
        identities, (create, encrypt, decrypt) = create_identities(sites, admin), _native_calls(admin)
        running = Applications(encrypt(revoked := create()))
        admin.disable_key(key_id=revoked)
        calls = {
            name: _native_calls(stack.enter_context(SyncKeyClient.from_endpoints(sites.endpoints, credentials=one)))
            for name, one in identities.items()
        }
        aws = boto3.client(
            "kms",
            "on-prem-1",
            endpoint_url=url,
            aws_access_key_id=identities["access key"].access_key_id,
            aws_secret_access_key=identities["access key"].secret_access_key,
            config=Config(connect_timeout=1, retries={"mode": "legacy"}, proxies={}),
        )
        stack.callback(aws.close)
        calls["boto3"] = _boto3_calls(aws)
        with ThreadPoolExecutor(len(calls)) as threads:
            try:
                for name, each in calls.items():
                    threads.submit(running.run, name, *each)
                running.all_work()
                yield running
            finally:
                running.is_over.set()
        assert {decrypt(blob) for blob in running.blobs} == {b"data"}
        print(f"{len(running.blobs)} keys work; rounds: {dict(running.rounds)}; failures: {dict(running.failures)}")
