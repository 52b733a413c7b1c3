"""Paths for the leak tests, besides those of `soak_scenarios.py`. Each yields after one repetition."""

import os
import signal
import socket
from contextlib import contextmanager, suppress
from dataclasses import replace
from uuid import uuid4

import grpc
import httpx
import pytest
import trio

from keycluster import DataKeyCacheLimits, KeyClient, SyncKeyClient, errors, read_endpoints
from keycluster.kubernetes import kms_messages
from tests.support.console.site import Browser
from tests.support.policy_region import allow, policy
from tests.support.ports import free_port
from tests.support.processes import ServerProcess
from tests.support.region.callers import ROOT
from tests.support.region.dev_region import HOST
from tests.support.region.kms_plugin import kms_plugin
from tests.support.region.mixed_clients import CALL_ERRORS
from tests.support.usual_requests import MESSAGE, new_key
from tests.support.waiting import wait_for

SHORT_S = 0.02


@contextmanager
def paused(pids):
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _client(caller, **options):
    return SyncKeyClient.from_endpoints(caller.region.endpoints_file, timeout=60, **options)


def _connected_store(ask):
    def find():
        [store] = ask("DescribeCustomKeyStores")["CustomKeyStores"]
        return store["ConnectionState"] == "CONNECTED" and {"CustomKeyStoreId": store["CustomKeyStoreId"]}

    return wait_for(find)


def _hsm_key(ask):
    return new_key(ask, Origin="AWS_CLOUDHSM", **_connected_store(ask))


def _round_trips(ask, key):
    while True:
        context = {"request": str(uuid4())}
        blob = ask("Encrypt", KeyId=key, Plaintext=MESSAGE, EncryptionContext=context)["CiphertextBlob"]
        assert ask("Decrypt", CiphertextBlob=blob, EncryptionContext=context)["Plaintext"] == MESSAGE
        ask("GenerateDataKey", KeyId=key, KeySpec="AES_256")
        yield


def encryption(caller):
    yield from _round_trips(caller.ask, new_key(caller.ask))


def one_call(caller):
    while True:
        caller.ask("GenerateRandom", NumberOfBytes=1)
        yield


def key_store_encryption(caller):
    yield from _round_trips(caller.ask, _hsm_key(caller.ask))


def key_store_reconnections(caller):
    store = _connected_store(caller.ask)
    while True:
        caller.ask("DisconnectCustomKeyStore", **store)
        caller.ask("ConnectCustomKeyStore", **store)
        caller.ask("GenerateRandom", NumberOfBytes=1, **_connected_store(caller.ask))
        yield


def grants(caller):
    """Each repetition also has a new key policy, and a request that only the new grant allows."""
    ask, key = caller.ask, new_key(caller.ask)
    user = ask("iam:CreateUser", UserName=str(uuid4()))["User"]
    access_key = ask("iam:CreateAccessKey", UserName=user["UserName"])["AccessKey"]
    while True:
        name = uuid4().hex
        ask("PutKeyPolicy", KeyId=key, Policy=policy(allow("kms:*", ROOT, Sid=name)))
        grant = ask("CreateGrant", KeyId=key, GranteePrincipal=user["Arn"], Operations=["Encrypt"])
        caller.ask_as(access_key, "Encrypt", KeyId=key, Plaintext=MESSAGE, EncryptionContext={name: name})
        ask("RevokeGrant", KeyId=key, GrantId=grant["GrantId"])
        yield


def _timeouts(caller, key, pids):
    with _client(caller) as client:
        while True:
            client.encrypt(key_id=key, plaintext=MESSAGE)
            # A process may still respond before the signal has stopped it.
            with paused(pids), pytest.raises(CALL_ERRORS):  # noqa: PT012
                for _ in range(100):
                    client.encrypt(key_id=key, plaintext=MESSAGE, timeout=SHORT_S)
            yield


def node_timeouts(caller):
    yield from _timeouts(caller, new_key(caller.ask), [node.pid for node in caller.region.nodes()])


def hsm_timeouts(caller):
    yield from _timeouts(caller, _hsm_key(caller.ask), caller.region.hsms())


def abandoned_connections(caller):
    """Like a load balancer's TCP checks, and clients that use the wrong protocol or exit within a request."""
    node = caller.region.nodes()[0]
    while True:
        for address in (node.native, node.aws, node.metrics):
            for sent in (b"", b"POST / HTTP/1.1\r\nHost: kms\r\nContent-Length: 9\r\n\r\n{"):
                port = httpx.URL(address if "//" in address else f"//{address}").port
                with socket.create_connection((HOST, port), timeout=60) as connection, suppress(ConnectionError):
                    connection.sendall(sent)
        caller.ask("GenerateRandom", NumberOfBytes=1)
        yield


def client_reconnections(caller):
    """One client loses its connection in each repetition."""
    endpoints = read_endpoints(caller.region.endpoints_file)
    port = int(caller.region.nodes()[0].native.rpartition(":")[2])
    others = _connections_to(port)
    with SyncKeyClient(replace(endpoints, nodes=endpoints.nodes[:1]), timeout=60, discover_nodes=False) as client:
        while True:
            client.generate_random(number_of_bytes=1)
            [descriptor] = _connections_to(port) - others
            with socket.socket(fileno=os.dup(descriptor)) as connection:
                connection.shutdown(socket.SHUT_RDWR)
            yield


def _connections_to(port):
    """Returns the descriptors of this process's connections to a port."""
    found = set()
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            connection = socket.socket(fileno=descriptor)
            try:
                if connection.getpeername() == (HOST, port):
                    found.add(descriptor)
            finally:
                connection.detach()
    return found


def envelopes(caller):
    key, limits = new_key(caller.ask), DataKeyCacheLimits(seconds_max=600, data_keys_max=4, for_decryption=True)
    with _client(caller, data_key_cache=limits) as client:
        while True:
            text = client.encrypt_text(MESSAGE, key_id=key, encryption_context={"row": str(uuid4())})
            assert client.decrypt_text(text) == client.decrypt_text(text) == MESSAGE
            yield


def trio_clients(caller):
    async def call():
        async with KeyClient.from_endpoints(caller.region.endpoints_file, timeout=60) as client:
            await client.generate_random(number_of_bytes=1)
            with pytest.raises(errors.NotFoundException):
                await client.describe_key(key_id=str(uuid4()))

    while True:
        trio.run(call)
        yield


def monitoring(caller):
    with _client(caller) as client, httpx.Client(trust_env=False, timeout=60) as http:
        while True:
            client.node_status()
            http.get(httpx.URL(caller.region.nodes()[0].metrics).join("/metrics")).raise_for_status()
            yield


@contextmanager
def _console(region):
    address = f"{HOST}:{free_port()}"
    words = ("console", "--endpoints", region.endpoints_file, "--listen", address)
    with (
        ServerProcess(*words, log=region.folder.with_suffix(".console.log")) as console,
        httpx.Client(base_url=f"http://{address}", follow_redirects=True, timeout=60, trust_env=False) as http,
    ):
        console.wait_for_line(address)
        yield http


def _log_in(http, region):
    browser, content = Browser(http), region.read()
    fields = {name: content[name] for name in ("access_key_id", "secret_access_key")}
    assert browser.get("/login", next="/no-such-page").submit("Log in", **fields).path != "/login"
    return browser


def console_pages(caller):
    key = new_key(caller.ask).rpartition("/")[2]
    with _console(caller.region) as http:
        browser = _log_in(http, caller.region)
        while True:
            statuses = [browser.get(path).status for path in ("/", "/keys", f"/keys/{key}", "/keys/missing")]
            assert statuses == [200, 200, 200, 404]
            yield


def console_logins(caller):
    with _console(caller.region) as http:
        while True:
            assert _log_in(http, caller.region).post("/logout").path == "/login"
            yield


def kubernetes_plugin(caller):
    """Status uses one connection, as the API server does. The other calls each open a new one."""
    with (
        kms_plugin("--endpoints", caller.region.endpoints_file, "--key", new_key(caller.ask)) as plugin,
        grpc.insecure_channel(f"unix://{plugin.socket}", options=[("grpc.enable_http_proxy", 0)]) as channel,
    ):
        status = channel.unary_unary(f"{kms_messages.SERVICE}/Status")
        while True:
            assert kms_messages.StatusResponse.FromString(status(b"", timeout=60)).healthz == "ok"
            stored = plugin.call("Encrypt", plaintext=MESSAGE, uid=str(uuid4()))
            assert plugin.call("Decrypt", ciphertext=stored.ciphertext, key_id=stored.key_id).plaintext == MESSAGE
            plugin.failure("Decrypt", ciphertext=b"damaged", key_id=stored.key_id)
            yield
