"""A Django application with `SyncKeyClient` under real application servers, while its node is killed."""

import os
import shutil
import signal
import socket
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

from keycluster import SyncKeyClient
from tests.support.paths import TESTS
from tests.support.programs import prefix_of, program
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

pytestmark = pytest.mark.product_timing

GUNICORN = "gunicorn django_app --bind fd://{fd} --workers 2 --timeout 120"
UWSGI = "uwsgi --module django_app --http-socket fd://{fd} --master --processes 2 --die-on-term --need-app"
CELERY = "celery --app django_app:celery worker --concurrency 2 --without-mingle --without-gossip"
SERVERS = {
    "gunicorn": [GUNICORN],
    "gunicorn-threads": [f"{GUNICORN} --threads 4"],
    "gunicorn-gevent": [f"{GUNICORN} -k gevent"],
    "gunicorn-preload": [f"{GUNICORN} --preload --max-requests 10"],
    # Django's own connections are shared between greenlets unless gevent patches before it is imported.
    "gunicorn-gevent-preload": [f"{GUNICORN} -k gevent --preload --config patch.py"],
    "uwsgi": [UWSGI],
    "uwsgi-threads": [f"{UWSGI} --threads 4"],
    "celery": [CELERY, f"{GUNICORN} --preload"],
}


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region") as running:
        with SyncKeyClient.from_endpoints(running.endpoints_file) as client:
            for name, kind in (
                ("app", {}),
                ("signer", {"key_spec": "ECC_NIST_EDWARDS25519", "key_usage": "SIGN_VERIFY"}),
            ):
                client.create_alias(
                    alias_name=f"alias/{name}", target_key_id=client.create_key(**kind).key_metadata.arn
                )
        yield running


@contextmanager
def running(command, **options):
    """Fails unless the server exits cleanly when it is asked to."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, **options)
    try:
        yield
        process.terminate()
        assert process.wait(25) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.parametrize("server", SERVERS)
def test_no_request_fails_when_the_node_is_killed(region, server, tmp_path, capfd):
    node, opener = region.node("n1"), urllib.request.build_opener(urllib.request.ProxyHandler({}))
    shutil.copy(TESTS / "support/integrations/django_app.py", tmp_path)
    (tmp_path / "patch.py").write_text("from gevent import monkey; monkey.patch_all()")
    (tmp_path / "results").mkdir()
    variables = {
        "PATH": str(prefix_of("django") / "bin"),
        "PYTHONPATH": str(TESTS.parent),
        "HOME": str(tmp_path),
        "KEYCLUSTER_ENDPOINTS": str(region.endpoints_file),
        "AZ": node.az,
    }

    def nodes_of_request(number):
        url = f"http://127.0.0.1:{port}/{'task' if server == 'celery' else 'direct'}/{number}"
        with opener.open(url, timeout=60) as response:
            value, *nodes = response.read().decode().split()
        assert value == str(number)
        return nodes

    with ExitStack() as stack:
        if server == "celery":
            broker = [program("valkey-server"), "--port", "0", "--unixsocket", "broker", "--save", ""]
            stack.enter_context(running(broker, cwd=tmp_path))
            wait_for((tmp_path / "broker").exists)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        for line in SERVERS[server]:
            command = line.format(fd=listener.fileno()).split()
            stack.enter_context(running(command, cwd=tmp_path, env=variables, pass_fds=[listener.fileno()]))
        port = listener.getsockname()[1]
        listener.close()  # Requests then fail immediately if the server has exited.
        stack.callback((pool := ThreadPoolExecutor(6)).shutdown, cancel_futures=True)
        responses = pool.map(nodes_of_request, range(80))
        assert node.id in {name for _ in range(30) for name in next(responses)}
        region.kill_node(node.id)
        try:
            assert len(list(responses)) == 50
            assert node.id not in nodes_of_request(80)
        finally:
            region.restart_node(node.id)
    with SyncKeyClient.from_endpoints(region.endpoints_file, timeout=60) as client:
        client.at(node.id).list_keys()
    logged = capfd.readouterr().err
    assert "Traceback" not in logged, logged
