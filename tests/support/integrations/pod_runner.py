"""Stands in for the kubelet: runs the containers of scheduled pods as processes in namespaces. Needs root.

A container gets its pod's arguments, variables, volumes and user, a read-only root, and no capabilities. This checkout
replaces the image. Each pod has a new address on a bridge that isn't connected to the host's network. A hosts file
replaces the cluster's DNS, and a relay leads to the test's API server.
"""

import base64
import ctypes
import http.client
import itertools
import os
import re
import select
import shlex
import signal
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

NETWORK = "192.0.2"
API_HOST = "kubernetes.default.svc"
ENTRYPOINT = [sys.executable, "-m", "keycluster"]
PATH = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
UNSHARE = ["unshare", "--mount", "--propagation=private", "--pid", "--fork", "--kill-child", "--mount-proc"]
VOLUME_ROOTS = ("/run/", "/var/run/", "/var/lib/", "/var/tmp/")
"""A container's volumes hide what the host has in these directories."""
CLONE_NEWNET = 0x40000000
WAIT_S_MAX = 120


class Network:
    """A network namespace, which lasts until `close` or the end of the test's process."""

    def __init__(self):
        script = "ip link set lo up; echo up; read -r"
        self._holder = subprocess.Popen(
            ["unshare", "--net", "bash", "-ec", script], env=PATH, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._holder.stdout.readline() == b"up\n"
        self.pid = self._holder.pid
        self.enter = ["nsenter", "--net", f"--target={self.pid}"]

    def ip(self, *commands):
        subprocess.run([*self.enter, "ip", "-batch", "-"], input="\n".join(commands).encode(), env=PATH, check=True)

    def call(self, function):
        """Calls a function in a thread whose sockets belong to this namespace."""

        def inside():
            with open(f"/proc/{self.pid}/ns/net") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(inside).result()

    def close(self):
        self._holder.kill()
        self._holder.communicate()


class Pod:
    def __init__(self, runner, resource, number):
        self._runner, self.resource, self.spec = runner, resource, resource["spec"]
        self.name, self.address = resource["metadata"]["name"], f"{NETWORK}.{number}"
        self._directory = runner.directory / resource["metadata"]["uid"]
        self._directory.mkdir()
        self._memory = TemporaryDirectory(dir="/dev/shm")
        self._network = Network()
        runner.switch.ip(f"link add port{number} up master bridge type veth peer name eth0 netns {self._network.pid}")
        self._network.ip("link set eth0 up", f"addr add {self.address}/24 dev eth0")
        self._volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        self._waiting = [*self.spec.get("initContainers", []), *self.spec["containers"]]
        self.container = self.process = None

    @property
    def log(self):
        return (self._directory / "log").read_text()

    def step(self):
        """Starts the next container once the previous one has succeeded. Unlike the kubelet, it restarts none."""
        if self._waiting and (self.process is None or self.process.poll() is not None):
            assert self.process is None or self.process.returncode == 0, self.log
            self.refresh()
            self.container = self._waiting.pop(0)
            self._start()

    def refresh(self):
        """Updates the mounted Secrets and ConfigMaps, as the kubelet does periodically."""
        for volume in self.spec["volumes"]:
            files = self._files(volume)
            for path in self._volumes[volume["name"]].iterdir() if "configMap" in volume else ():
                if path.name not in files:
                    path.unlink()
            for name, content in files.items():
                path = self._volumes[volume["name"]] / name
                path.write_bytes(content)
                path.chmod(volume.get("secret", {}).get("defaultMode", 0o644))

    def probe(self, kind):
        """Whether the running container's probe succeeds."""
        if self.container is None or kind not in self.container:
            return False
        probe = self.container[kind]["httpGet"]
        assert probe["scheme"] == "HTTPS"
        with suppress(OSError, http.client.HTTPException):
            return self.get(probe["port"], probe["path"], ssl._create_unverified_context())[0] == 200
        return False

    def port(self, name):
        return next(port["containerPort"] for port in self.container["ports"] if port["name"] == name)

    def get(self, port, path, tls, server_name=None, *, host=None):
        """Sends a GET request to a named port at the pod's address, and returns the status and the body."""

        def request():
            connection = http.client.HTTPConnection(host or self.address)
            with socket.create_connection((self.address, self.port(port)), timeout=5) as plain:
                connection.sock = tls.wrap_socket(plain, server_hostname=server_name)
            with connection.sock:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read().decode()

        return self._runner.switch.call(request)

    def exec(self, *arguments, program=ENTRYPOINT, input=""):
        """Runs a command in the running container, like `kubectl exec`, and returns its output."""
        enter = ["nsenter", f"--target={self._first_process().pid}", "--net", "--mount", "--pid"]
        done = subprocess.run(
            [*enter, *self._as_user(), *program, *map(str, arguments)],
            env=self._variables(),
            input=input,
            capture_output=True,
            text=True,
            timeout=WAIT_S_MAX,
            check=False,
        )
        assert done.returncode == 0, done.stderr + done.stdout
        return done.stdout

    def file(self, path):
        """Returns the test's path to a file in one of the running container's volumes."""
        for mount in self.container["volumeMounts"]:
            if Path(path).is_relative_to(mount["mountPath"]):
                return self._volumes[mount["name"]] / Path(path).relative_to(mount["mountPath"])
        raise AssertionError(f"{path} is in no volume")

    def stop(self, number=signal.SIGKILL):
        """Signals the container's first process, and returns its exit status."""
        try:
            if self.process.poll() is None:
                self._first_process().send_signal(number)
            return self.process.wait(WAIT_S_MAX)
        finally:
            self.process.kill()
            self._network.close()
            self._memory.cleanup()

    def _first_process(self):
        while not (children := psutil.Process(self.process.pid).children()):
            assert self.process.poll() is None, self.log
        return children[0]

    def _start(self):
        assert "command" not in self.container
        assert self.container["securityContext"]["readOnlyRootFilesystem"]
        script = [f"mount -n -t tmpfs -o mode=755 none {path}" for path in ("/run", "/var/lib")]
        for mount in self.container["volumeMounts"]:
            source, target = shlex.quote(str(self._volumes[mount["name"]])), mount["mountPath"]
            assert f"{target}/".startswith(VOLUME_ROOTS)
            mode = "ro" if mount.get("readOnly") else "rw"
            script += [f"mkdir -p {target}", f"mount -n -o bind,{mode} {source} {target}"]
        for name in ("hosts", "nsswitch.conf"):
            script.append(f"mount -n -o bind,ro {shlex.quote(str(self._runner.directory / name))} /etc/{name}")
        script += [f"mount -n -o remount,bind,ro {path}" for path in ("/run", "/var/lib", "/")]
        variables = self._variables()
        arguments = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in self.container["args"]]
        script.append(f"exec {shlex.join([*self._as_user(), *ENTRYPOINT, *arguments])}")
        with (self._directory / "log").open("a") as log:
            self.process = subprocess.Popen(
                [*self._network.enter, "setpriv", "--pdeathsig=KILL", *UNSHARE, "bash", "-euc", "\n".join(script)],
                env=variables,
                cwd="/",
                umask=0o022,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _as_user(self):
        context = self.spec["securityContext"]
        ids = [f"--reuid={context['runAsUser']}", f"--regid={context['runAsGroup']}", f"--groups={context['fsGroup']}"]
        return ["setpriv", *ids, "--no-new-privs", "--bounding-set=-all", "--inh-caps=-all", "--pdeathsig=keep"]

    def _variables(self):
        own = {
            entry["name"]: entry.get("value") or self._field(entry["valueFrom"])
            for entry in self.container.get("env", [])
        }
        return PATH | {"KUBERNETES_SERVICE_HOST": API_HOST, "KUBERNETES_SERVICE_PORT": "443"} | own

    def _field(self, source):
        section, name = source["fieldRef"]["fieldPath"].split(".")
        return self.resource[section][name]

    def _volume(self, volume):
        path = self._directory / volume["name"]
        if volume.get("emptyDir", {}).get("medium") == "Memory":  # A restore refuses a seal on the data's disk.
            path = Path(self._memory.name, volume["name"])
        elif "persistentVolumeClaim" in volume:
            claim = self._runner.get("persistentvolumeclaims", volume["persistentVolumeClaim"]["claimName"])
            path = self._runner.directory / claim["spec"]["volumeName"]
        path.mkdir(exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        return path

    def _files(self, source):
        if "secret" in source:
            return self._runner.secret(source["secret"]["secretName"])
        if "configMap" in source:
            data = self._runner.get("configmaps", source["configMap"]["name"])["data"]
            return {name: text.encode() for name, text in data.items()}
        if "projected" in source:
            return {name: data for part in source["projected"]["sources"] for name, data in self._files(part).items()}
        if "serviceAccountToken" in source:
            path = f"{self._runner.prefix}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            token = self._runner.plane.request("POST", path, {})[1]["status"]["token"]
            return {source["serviceAccountToken"]["path"]: token.encode()}
        return {item["path"]: self._field(item).encode() for item in source.get("downwardAPI", {}).get("items", [])}


class PodRunner:
    """Runs the pods of one Kubernetes namespace, whenever `step` is called."""

    def __init__(self, plane, namespace, directory, switch):
        self.plane, self.namespace, self.directory, self.switch = plane, namespace, directory, switch
        self.prefix = f"/api/v1/namespaces/{namespace}"
        self.pods = {}
        self.stopped = []
        self.names = {API_HOST: f"{NETWORK}.1", "localhost": "127.0.0.1"}
        self._numbers = itertools.count(2)
        (directory / "nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        (directory / "hosts").touch()
        for name in ("hosts", "nsswitch.conf"):
            (directory / name).chmod(0o644)

    def get(self, resources, name=""):
        status, found = self.plane.request("GET", f"{self.prefix}/{resources}/{name}")
        assert status == 200, found
        return found

    def secret(self, name):
        return {key: base64.b64decode(value) for key, value in self.get("secrets", name).get("data", {}).items()}

    def step(self):
        for resource in self.get("pods")["items"]:
            spec, name = resource["spec"], resource["metadata"]["name"]
            if "nodeName" in spec and name not in self.pods:
                pod = self.pods[name] = Pod(self, resource, next(self._numbers))
                if "subdomain" in spec:
                    self.resolve(f"{spec['hostname']}.{spec['subdomain']}.{self.namespace}.svc.cluster.local", pod)
        for pod in self.pods.values():
            pod.step()

    def resolve(self, name, pod):
        """Points a DNS name at a pod."""
        self.names[name] = pod.address
        with (self.directory / "hosts").open("r+") as hosts:  # In place, because containers have mounted this inode.
            hosts.write("".join(f"{address:15} {name}\n" for name, address in self.names.items()))

    def delete(self, name, number=signal.SIGKILL):
        """Stops a pod and deletes its object. Returns the exit status of its container."""
        pod = self.pods.pop(name)
        self.stopped.append(pod)
        status = pod.stop(number)
        self.plane.request("DELETE", f"{self.prefix}/pods/{name}?gracePeriodSeconds=0")
        return status


@contextmanager
def pod_runner(plane, namespace, directory):
    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", plane.port)) as api, suppress(OSError):
                other = {api: self.request, self.request: api}
                while (ready := select.select(other, [], [], WAIT_S_MAX)[0]) and (data := ready[0].recv(65_536)):
                    other[ready[0]].sendall(data)

    assert not sys.executable.startswith(VOLUME_ROOTS), f"pods can't see a checkout in {VOLUME_ROOTS}: move it"
    directory.mkdir()
    with ExitStack() as stack:
        switch = Network()
        stack.callback(switch.close)
        switch.ip("link add bridge address 02:00:00:00:00:01 up type bridge", f"addr add {NETWORK}.1/24 dev bridge")
        relay = stack.enter_context(switch.call(lambda: socketserver.ThreadingTCPServer((f"{NETWORK}.1", 443), Relay)))
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        stack.callback(relay.shutdown)
        runner = PodRunner(plane, namespace, directory, switch)
        try:
            yield runner
        finally:
            for pod in runner.pods.values():
                if pod.process is not None:
                    stack.callback(pod.stop)
