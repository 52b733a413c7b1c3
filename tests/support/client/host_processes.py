"""Uses `SyncKeyClient` in a process that changes threads, forks or clocks: `host_processes.py NAME ENDPOINTS`."""

import sys
import warnings

warnings.filterwarnings("ignore", "Monkey-patching ssl|This process .* is multi-threaded")
if sys.argv[1] in ("gevent", "partial_gevent"):
    import gevent.monkey

    gevent.monkey.patch_all(thread=sys.argv[1] == "gevent", select=sys.argv[1] == "gevent")

# ruff: noqa: E402
import asyncio
import atexit
import ctypes
import gc
import io
import json
import os
import signal
import socket
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from keycluster import BotocoreChain, SyncKeyClient, errors, read_endpoints
from keycluster.host.dialling.resolver import RESOLVER

ENDPOINTS = read_endpoints(sys.argv[2])
client = SyncKeyClient(ENDPOINTS, timeout=30)
KEY = client.create_key().key_metadata.key_id


def round_trip(content=b"x"):
    message, plaintext = io.BytesIO(), io.BytesIO()
    client.encrypt_stream(io.BytesIO(content), message, key_id=KEY)
    client.decrypt_stream(io.BytesIO(message.getvalue()), plaintext)
    assert plaintext.getvalue() == content


@contextmanager
def raises(*kinds):
    try:
        yield
    except kinds:
        return
    raise AssertionError(f"no {kinds}")


@contextmanager
def client_of_a_silent_node():
    with socket.create_server(("127.0.0.1", 0)) as server:
        node = replace(ENDPOINTS.nodes[0], host="localhost", port=server.getsockname()[1])
        yield (silent := SyncKeyClient(replace(ENDPOINTS, nodes=(node,))))
        silent.close()


def in_child(fork):
    if (child := fork()) == 0:
        signal.alarm(40)
        round_trip()
        client.close()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    round_trip()


def use_greenlets():
    import gevent

    gevent.joinall([gevent.spawn(round_trip, b"%d" % number) for number in range(8)], raise_error=True)
    assert asyncio._get_running_loop() is None  # Django's test for an async context.


def close_during_a_lookup():
    def descriptors():
        gc.collect()
        return len(os.listdir("/dev/fd"))

    getaddrinfo, is_closed, before = socket.getaddrinfo, False, descriptors()

    def slowly(_host, *arguments, **options):
        while not is_closed:
            time.sleep(0.01)
        return getaddrinfo("127.0.0.1", *arguments, **options)

    def use_once():
        with client_of_a_silent_node() as silent, raises(errors.NodesUnreachable):
            silent.list_keys(timeout=0.1)

    socket.getaddrinfo = slowly
    use_once()
    socket.getaddrinfo, is_closed = getaddrinfo, True
    assert RESOLVER.resolve_blocking("localhost", 10)
    assert descriptors() <= before


def with_partial_gevent():
    use_greenlets()
    print("passed")


def with_gevent():
    close_during_a_lookup()
    use_greenlets()
    in_child(os.fork)
    with client_of_a_silent_node() as silent, raises(gevent.Timeout), gevent.Timeout(0.05):
        silent.list_keys(timeout=100)  # The timer fires only if the wait yields.
    key = ENDPOINTS.credentials
    Path("key").write_text(
        json.dumps({"Version": 1, "AccessKeyId": key.access_key_id, "SecretAccessKey": key.secret_access_key})
    )
    Path("config").write_text("[profile shop]\ncredential_process = cat key\n")
    os.environ.update(AWS_CONFIG_FILE="config", AWS_SHARED_CREDENTIALS_FILE="none", AWS_EC2_METADATA_DISABLED="true")
    with SyncKeyClient.from_endpoints(sys.argv[2], credentials=BotocoreChain("shop"), timeout=30) as other:
        other.list_keys()
    print("passed")


def with_late_gevent():
    import gevent.monkey

    gevent.monkey.patch_all()
    use_greenlets()
    print("passed")


def with_fork_without_hooks():
    time.sleep(0.1)  # Such a fork is safe only while other threads are idle. test_app_servers.py covers uWSGI's.
    in_child(ctypes.PyDLL(None).fork)
    print("passed")


def with_frozen_clock():
    import freezegun

    with freezegun.freeze_time("2040-01-01"), client_of_a_silent_node() as silent:
        round_trip()
        with SyncKeyClient.from_endpoints(sys.argv[2], timeout=30) as other:
            other.list_keys()
        with raises(errors.NodesUnreachable):
            silent.list_keys(timeout=0.2)
    print("passed")


def with_exit():
    def rows(client=client, closed=errors.ClientClosed, write=os.write):
        with client:
            try:
                yield
            finally:
                try:
                    client.list_keys()
                except closed:
                    write(1, b"passed\n")

    atexit.register(client.list_keys)
    next(half_read := rows())
    return half_read


kept_until_exit = globals()[f"with_{sys.argv[1]}"]()
