"""SyncKeyClient against a real node: threads, fork, Ctrl-C, gevent, frozen clocks, exit, and Flask."""

import asyncio
import gc
import inspect
import io
import json
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial, wraps
from types import MethodType
from unittest.mock import patch

import pytest

from keycluster import Credentials, KeyClient, SyncKeyClient, errors, read_endpoints
from keycluster.client.blocking import BlockingCall
from tests.support.paths import TESTS
from tests.support.region.dev_region import dev_region

FORKING = """
import gc, os, sys, threading
from keycluster import DataKeyCacheLimits, SyncKeyClient
client = SyncKeyClient.from_endpoints(sys.argv[1], data_key_cache=DataKeyCacheLimits(seconds_max=60))
key = client.create_key().key_metadata.key_id
text = client.encrypt_text(b"parent", key_id=key)
done = threading.Event()
def keep_calling():
    while not done.is_set():
        client.generate_random(number_of_bytes=8)
thread = threading.Thread(target=keep_calling, daemon=True)
thread.start()
for number in range(6):
    if (child := os.fork()) == 0:
        gc.collect()
        if number % 3:
            assert client.decrypt_text(text) == b"parent"
        if number % 2:
            client.close()
        sys.exit(0)  # With finalizers, unlike os._exit.
    assert os.waitpid(child, 0)[1] == 0
    assert client.statistics()[0].is_connected
done.set()
thread.join()
print(client.decrypt_text(text).decode())
"""
FLASK_APP = """
import sys, flask, werkzeug.serving
from keycluster import SyncKeyClient
client = SyncKeyClient.from_endpoints(sys.argv[1])
key = client.create_key().key_metadata.key_id
app = flask.Flask("app")
@app.post("/")
def round_trip():
    return client.decrypt_text(client.encrypt_text(flask.request.get_data(), key_id=key))
options = {"threaded": True} if sys.argv[2] == "threads" else {"processes": 4}
server = werkzeug.serving.make_server("127.0.0.1", 0, app, **options)
print(server.port, flush=True)
server.serve_forever()
"""


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture
def client(region):
    with SyncKeyClient.from_endpoints(region.endpoints_file) as client:
        yield client


@pytest.fixture
def key(client):
    return client.create_key().key_metadata.key_id


def test_it_has_the_methods_of_the_async_client(region, client):
    other = KeyClient.from_endpoints(region.endpoints_file)
    for blocking, original in ((client, other), (client.iam, other.iam), (client.sts, other.sts)):
        for name, method in inspect.getmembers(original, inspect.ismethod):
            if not name.startswith("_") and name not in ("open", "aclose"):
                mirrored = getattr(blocking, name)
                assert not inspect.iscoroutinefunction(mirrored)
                assert list(inspect.signature(mirrored).parameters) == list(inspect.signature(method).parameters)


def test_paginate(client):
    keys = {client.create_key().key_metadata.key_id for _ in range(3)}
    pages = list(client.paginate(client.list_keys, limit=1))
    assert keys <= {page.keys[0].key_id for page in pages}
    for name in "abc":
        client.iam.create_group(group_name=name)
    pages = client.iam.paginate(client.iam.list_groups, max_items=2)
    assert [[group.group_name for group in page.groups] for page in pages] == [["a", "b"], ["c"]]


def test_services_single_nodes_and_errors(client):
    assert client.iam.create_user(user_name="alice").user.user_name == "alice"
    [node] = client.statistics()
    assert client.at(node.node).sts.get_caller_identity() == client.sts.get_caller_identity()
    with pytest.raises(ValueError, match="nowhere"):
        client.at("nowhere")
    with pytest.raises(errors.NotFoundException):
        client.describe_key(key_id="alias/missing")


def test_wrong_secret_is_reported_on_entry_or_by_the_first_call(region):
    endpoints = read_endpoints(region.endpoints_file)
    endpoints = replace(endpoints, credentials=Credentials(endpoints.credentials.access_key_id, "wrong"))
    with pytest.raises(errors.KmsError), SyncKeyClient(endpoints):
        pass
    with pytest.raises(errors.KmsError):
        SyncKeyClient(endpoints).list_keys()


def test_threads_get_their_own_responses(client, key):
    def round_trip(content):
        return client.decrypt(ciphertext_blob=client.encrypt(key_id=key, plaintext=content).ciphertext_blob).plaintext

    contents = [b"%d" % number for number in range(200)]
    with ThreadPoolExecutor(16) as pool:
        assert list(pool.map(round_trip, contents)) == contents


def test_files_and_progress_are_used_in_the_calling_thread(client, key):
    threads = set()

    class File(io.BytesIO):
        def read(self, count):
            threads.add(threading.current_thread())
            return super().read(count)

    content, message, plaintext, counts = os.urandom(2_500_000), io.BytesIO(), io.BytesIO(), []
    client.encrypt_stream(File(content), message, key_id=key, progress=counts.append)
    client.decrypt_stream(
        File(message.getvalue()), plaintext, progress=lambda _: threads.add(threading.current_thread())
    )
    assert plaintext.getvalue() == content
    assert counts[-1] == len(content)
    assert threads == {threading.current_thread()}


def test_ctrl_c_interrupts_a_call_and_leaves_the_client_usable(region, client, key):
    [node] = region.nodes()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    node.signal(signal.SIGSTOP)
    try:
        threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            client.describe_key(key_id=key, timeout=60)
    finally:
        node.signal(signal.SIGCONT)
        signal.signal(signal.SIGINT, before)
    assert client.describe_key(key_id=key).key_metadata.key_id == key


def test_closing_ends_calls_in_flight_and_later_ones(client, key):
    class ClosingFile:
        def read(self, count):
            client.close()
            return b"x"

    with pytest.raises(errors.ClientClosed, match="during the call"):
        client.encrypt_stream(ClosingFile(), io.BytesIO(), key_id=key)
    with pytest.raises(errors.ClientClosed):
        client.list_keys()


def test_thread_ends_when_the_client_is_collected(region):
    before = set(threading.enumerate())
    SyncKeyClient.from_endpoints(region.endpoints_file).sts.get_caller_identity()
    gc.collect()
    for thread in set(threading.enumerate()) - before:
        thread.join(30)
        assert not thread.is_alive()


def test_forked_children_leave_the_parents_connection_alone(region):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, region.endpoints_file]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "parent\n", "")


@pytest.mark.parametrize("workers", ["threads", "processes"])
def test_flask(region, workers):
    command = [sys.executable, "-c", FLASK_APP, region.endpoints_file, workers]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = f"http://127.0.0.1:{int(server.stdout.readline())}/"
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            contents = [b"%d" % number for number in range(16)]
            with ThreadPoolExecutor(4) as pool:
                assert list(pool.map(lambda content: opener.open(url, content, 60).read(), contents)) == contents
        finally:
            server.kill()


def test_map_reads_a_cursor_in_the_calling_thread(client, key):
    with closing(sqlite3.connect(":memory:")) as database:  # It refuses any other thread.
        rows = database.execute("SELECT CAST(value AS BLOB) FROM json_each(?)", [json.dumps(["", *range(40)])])
        refused, *sealed = client.map(
            client.encrypt, ({"plaintext": row[0]} for row in rows), key_id=key, concurrency=8
        )
    assert isinstance(refused, errors.ValidationException)
    opened = client.map(client.at("n1").decrypt, ({"ciphertext_blob": one.ciphertext_blob} for one in sealed))
    assert [int(one.plaintext) for one in opened] == list(range(40))
    texts = client.map(client.encrypt_text, [{"plaintext": "a"}], key_id=key)
    assert list(client.map(client.decrypt_text, ({"text": text} for text in texts))) == [b"a"]
    override = MethodType(wraps(SyncKeyClient.encrypt)(lambda self, **_: None), client)
    for method in (print, override, client.close, client.encrypt_stream):
        with pytest.raises(TypeError, match="an operation of this client"):
            client.map(method, [])


def test_a_blocked_thread_delays_no_call_and_sends_no_late_write(region, key):
    release = threading.Event()
    with closing(SyncKeyClient.from_endpoints(region.endpoints_file, timeout=0.05)) as client:
        client.list_keys(timeout=30)
        client._runner.acquire().post(partial(release.wait, 60))
        for call in (partial(client.disable_key, key_id=key), partial(client.encrypt_text, b"x", key_id=key)):
            with pytest.raises(errors.DeadlineExceeded, match="thread is blocked"):
                call()
        release.set()
        client.create_key(timeout=30)
        assert client.describe_key(key_id=key, timeout=30).key_metadata.enabled


def test_an_interrupted_wake_up_does_not_stall_later_calls(client):
    with (
        patch.object(client._runner.acquire(), "wake", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        client.list_keys()
    assert client.sts.get_caller_identity().account


def test_only_a_request_is_limited_by_the_timeout(region):
    call = BlockingCall()

    async def slow(_client):
        await asyncio.sleep(1)
        await call.in_calling_thread(partial(time.sleep, 1))
        return await asyncio.sleep(0.15, "done")

    with closing(SyncKeyClient.from_endpoints(region.endpoints_file, timeout=0.4)) as client:
        assert client._runner.run(slow, call) == "done"


def test_a_call_from_the_clients_own_thread_is_refused(client):
    async def like_a_log_handler(_client):
        client.list_keys()

    with pytest.raises(errors.WrongEventLoop, match="own thread"):
        client._runner.run(like_a_log_handler)


def test_a_thread_that_fails_to_start_is_replaced(region):
    with closing(SyncKeyClient.from_endpoints(region.endpoints_file)) as client:
        no_descriptors = patch("keycluster.client.loop_thread._EventLoop", side_effect=OSError(24, "Too many"))
        with no_descriptors, pytest.raises(errors.ClientClosed, match="Too many"):
            client.list_keys()
        assert client.sts.get_caller_identity().account


@pytest.mark.parametrize(
    "host", ["gevent", "late_gevent", "partial_gevent", "fork_without_hooks", "frozen_clock", "exit"]
)
def test_it_works_in_a_process_with(region, host, tmp_path):
    command = [sys.executable, "-P", TESTS / "support/client/host_processes.py", host, region.endpoints_file]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "passed\n", "")
