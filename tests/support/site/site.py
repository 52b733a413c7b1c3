"""The site of docs/operate/install.md, and an operator who follows the manual on it.

Commands come from the pages, and only the steps in their prose are coded here. The machines are the workstation `desk`,
`kms` with HAProxy and Tang, `s3` with MinIO, and the nodes' `a`, `b` and `c`.
"""

import json
import re
import resource
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from textwrap import indent
from typing import Any

from tests.support.integrations.minio import PASSWORD, USER
from tests.support.programs import program
from tests.support.shown_output import check_shown_output
from tests.support.site.host import HOSTS, NETWORK, SiteHost, Typed
from tests.support.site.page import PAGES, ROOT, SHARE, TOKEN, blocks, has_place, masked
from tests.support.waiting import wait_for

HERE = Path(__file__).parent
LINES_MAX = 60
TANG = "tang:http://tang.example.net"
CONFIG = "/etc/keycluster/node.toml"
PYTHON = "/usr/lib/keycluster/current/bin/python"
ACCESS_KEY: Typed = [("access key id: ", USER), ("secret access key: ", PASSWORD)]
BUCKET_VARIABLES = (
    f"AWS_ENDPOINT_URL_S3=https://s3.example.net\nAWS_ACCESS_KEY_ID={USER}\nAWS_SECRET_ACCESS_KEY={PASSWORD}\n"
)
NAMES = "".join(f"{NETWORK}.{number} {name}.example.net {name}\n" for name, number in HOSTS.items())
NEW_KEY = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
ISSUE = f"{NEW_KEY} -CA /root/ca.crt -CAkey /root/ca.key -addext basicConstraints=CA:FALSE"
COMPANY = f"""
rm -f /etc/hosts /etc/resolv.conf /etc/systemd/system/*.wants/{{tangd.socket,haproxy.service,*.timer}}
echo "127.0.0.1 localhost\n{NAMES}{NETWORK}.1 tang.example.net" > /etc/hosts
{NEW_KEY} -subj /CN=company -keyout ca.key -out ca.crt
cp ca.crt /usr/local/share/ca-certificates; update-ca-certificates
echo '#!{PYTHON}
import runpy, sys
sys.path.insert(0, "/opt/tools")
runpy.run_module("awscli", run_name="__main__")' > /usr/local/bin/aws
chmod +x /usr/local/bin/aws
"""
"""Every machine has the company's names and its CA, and the AWS CLI, which runs with the package's Python."""
# In a container, systemd may be unable to raise the limit on locked memory, as the unit asks it to.
MAY_LOCK_MEMORY = """
mkdir /etc/systemd/system/keycluster.service.d
echo "[Service]
CapabilityBoundingSet=CAP_IPC_LOCK
AmbientCapabilities=CAP_IPC_LOCK" > /etc/systemd/system/keycluster.service.d/container.conf
cp -r /etc/systemd/system/keycluster{,-hsm}.service.d
"""
STORE = f"""
mkdir -p certs data
{ISSUE} -subj /CN=s3 -addext subjectAltName=DNS:s3.example.net -keyout certs/private.key -out certs/public.crt
echo "[Service]
Environment=MINIO_ROOT_USER={USER} MINIO_ROOT_PASSWORD={PASSWORD} MINIO_UPDATE=off MINIO_BROWSER=off HOME=/root
ExecStart=/root/minio server --quiet --address :443 --certs-dir /root/certs /root/data
[Install]
WantedBy=multi-user.target" > /etc/systemd/system/minio.service
systemctl enable --now minio
curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors --request PUT --aws-sigv4 aws:amz:us-east-1:s3 \\
    --user {USER}:{PASSWORD} --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' https://s3.example.net/{{kms,backups}}
"""
REMEMBER = '\nprintf %s "${KEYCLUSTER_ENDPOINTS-}" > /run/endpoints'


class Section:
    """The blocks under a heading that run on the site. Calling it runs the next, and prints and checks its output."""

    def __init__(self, page: str, heading: str) -> None:
        """`page` is a name in `PAGES`, or a path in docs/."""
        self._page = PAGES.get(page) or (ROOT / "docs" / page).read_text()
        self.left = list(filter(has_place, blocks("sh", self._page)[heading]))
        self.commands = 0
        self.last_command_may_fail = False

    def __call__(self, machine: SiteHost, typed: Typed = (), **variables: str) -> str:
        __tracebackhide__ = True  # pytest would show the arguments, including typed secrets.
        self._block = self.left.pop(0)
        shown = self.again(machine, typed, **variables)
        check_shown_output(self._page, self._block, masked(shown))
        return shown

    def again(self, machine: SiteHost, typed: Typed = (), **variables: str) -> str:
        """Runs the last block once more. It gets only variables that it names, and that the page explains."""
        __tracebackhide__ = True
        where, _, script = self._block.partition("\n")
        assert ("desk" if machine.host == "desk" else "machine") in where
        assert all(f"${name}" in script and f"`{name}`" in self._page for name in variables)
        self.commands += len(script.replace("\\\n", "").splitlines())
        print(indent("".join(f"{n}={v}\n" for n, v in variables.items()) + script, f"{machine.host}# "), end="")
        if self.last_command_may_fail:
            script = f"{script.rstrip()} || true"
        if "as the node's user" in where:
            script, variables = 'sudo -u keycluster bash -euo pipefail -c "$BLOCK"', {"BLOCK": script}
        shown = machine.run(script + REMEMBER, variables, typed)
        if exported := machine.file("/run/endpoints").read_text():
            machine.environment["KEYCLUSTER_ENDPOINTS"] = exported
        print("".join(f"    {line}\n" for line in masked(shown).splitlines()[:LINES_MAX]), end="", flush=True)
        return shown


@contextmanager
def section(page: str, heading: str) -> Iterator[Section]:
    """Every block must be run."""
    print(f"\n== {heading}")
    yield (steps := Section(page, heading))
    assert not steps.left


def typed_shares(shown: str) -> Typed:
    """Returns the answers of three of the five custodians whose shares a command has shown."""
    return [("word 1: ", " ".join(share.split()[1::2])) for share in SHARE.findall(shown)[::2]]


class Site:
    def __init__(self, directory: Path) -> None:
        self._directory, self._numbers = directory, count()
        self.machines: dict[str, SiteHost] = {}
        self.shares: Typed = ()
        self.keys = 0
        self.variables: dict[str, str] = {}
        """Those that the operator sets on each new machine."""
        self._empty: list[Path] = []
        self._packaged: list[Path] = []
        """The layers of a new machine, without and with the package installed."""

    def __getitem__(self, host: str) -> SiteHost:
        return self.machines[host]

    @property
    def desk(self) -> SiteHost:
        return self["desk"]

    @property
    def nodes(self) -> list[SiteHost]:
        return [machine for host, machine in self.machines.items() if len(host) == 1]

    # Machines.

    def _boot(self, host: str, layers: list[Path]) -> SiteHost:
        folder = self._directory / f"{next(self._numbers)}-{host}"
        machine = self.machines[host] = SiteHost(host, folder, layers=layers, switch=self.machines.get("desk"))
        machine.environment |= self.variables
        if host == "desk":
            machine.environment["KEYCLUSTER_ENDPOINTS"] = "/root/region.json"
        return machine

    def add(self, host: str, *, is_empty: bool = False) -> SiteHost:
        """Boots a new machine. To save time, the package is already installed unless it `is_empty`."""
        return self._boot(host, self._empty if is_empty else self._packaged)

    def lose(self, hosts: str) -> None:
        for host in hosts:
            print(f"\n(machine {host} is destroyed)")
            self.machines.pop(host).cut_power()

    def cold_start(self) -> None:
        """Cuts the power of all machines but the workstation. The nodes' machines come back before the others."""
        machines = [*self.nodes, self["s3"], self["kms"]]
        for machine in machines:
            machine.cut_power()
        for machine in machines:
            machine.boot()

    def switch_off(self) -> None:
        for machine in reversed(self.machines.values()):
            machine.cut_power()

    @contextmanager
    def running_copy(self, directory: Path) -> Iterator[Site]:
        """Boots a copy of this site, which is switched off."""
        copy = Site(directory)
        copy.shares, copy.keys, copy._empty, copy._packaged = self.shares, self.keys, self._empty, self._packaged
        try:
            for host, machine in self.machines.items():
                copy._boot(host, [machine.changes, *machine.layers])
            for machine in copy.nodes:
                machine.run("systemctl start multi-user.target")
            copy.until_fit()
            yield copy
        finally:
            copy.switch_off()
            shutil.rmtree(directory)  # It is large. All mounts were in namespaces that have exited.

    # Procedures.

    def prepare(self, system: Path, package: Path) -> None:
        """Provides the table under "Before you start"."""
        machine = self._boot("a", [system])
        machine.run(COMPANY)
        if resource.getrlimit(resource.RLIMIT_MEMLOCK)[1] != resource.RLIM_INFINITY:
            machine.run(MAY_LOCK_MEMORY)
        shutil.copy(package, machine.file("."))
        self.machines.pop("a").cut_power()
        self._empty = [machine.changes, system]
        (machine := self.add("a", is_empty=True)).run("apt-get install --yes ./keycluster_*.deb")
        self.machines.pop("a").cut_power()
        self._packaged = [machine.changes, *self._empty]

        shutil.copy(HERE / "application.py", self.add("desk").file("."))
        self.desk.file("bucket.env").write_text(BUCKET_VARIABLES)
        self.add("kms", is_empty=True).run("systemctl enable --now tangd.socket haproxy")
        shutil.copy(program("minio"), self.add("s3", is_empty=True).file("minio"))
        self["s3"].run(STORE)

    def install(self) -> int:
        """Installs a region and an application. Returns the number of commands for the region."""
        with section("install", "Install a region") as step:
            step(first := self.add("a", is_empty=True))
            for host in "bc":
                step.again(self.add(host))
            shown = step(first, [*ACCESS_KEY, ("written down: ", "yes")])
            self.shares = typed_shares(shown)
            self._join_both(step, shown)
            step(first)
            self._copy_to_proxy(first)
            step(self["kms"])
            step(first)
        self.fetch_endpoints(first)
        with section("install", "Let applications in") as inner:
            inner(self.desk)
            inner(self.desk)
        return step.commands + 2  # The page asks in prose for the copy, and for moving the endpoints file.

    def restore(self) -> int:
        """Destroys all nodes' machines, and restores the archive on new ones. Returns the number of commands."""
        self.lose("".join(machine.host for machine in self.nodes))
        with section("restore", "From the archive") as step:
            step(first := self.add("a"))
            for host in "bc":
                step.again(self.add(host))
            step(first, [*ACCESS_KEY, *self.shares])
            assert "isn't ready" in self.desk.run("! keycluster alias list --endpoints billing.json --timeout 2")
            self._join_both(step, step(first, [("[y/N] ", "y")]))
            step(first)
        self.fetch_endpoints(first)
        return step.commands + 1

    def _join_both(self, step: Section, shown: str) -> None:
        for run, host, token in zip((step, step.again), "bc", TOKEN.findall(shown), strict=True):
            run(self[host], [("join token: ", token), *ACCESS_KEY])

    def join(self, machine: SiteHost, az: str) -> None:
        with section("maintenance", "Let a machine join") as step:
            step(self.desk, AZ=az)
            shutil.move(self.desk.file("join.token"), machine.file("join.token"))
            [node] = re.findall(r"node (\S+) of .* is serving", step(machine, ACCESS_KEY, SEAL=TANG))
            self.until_serves(node)
            step(self.desk)

    def update_proxy(self) -> None:
        with section("load-balancing", "HAProxy") as step:
            step(self.desk)
        self._copy_to_proxy(self.desk)
        self["kms"].run("systemctl restart haproxy")

    def _copy_to_proxy(self, machine: SiteHost) -> None:
        for name in ("haproxy.cfg", "region.ca.pem"):
            shutil.copy(machine.file(name), self["kms"].file("/etc/haproxy"))

    def fetch_endpoints(self, machine: SiteHost, directory: str = "/root") -> None:
        for name in ("region.json", "region.ca.pem"):
            shutil.move(machine.file(f"{directory}/{name}"), self.desk.file(name))
        machine.environment.pop("KEYCLUSTER_ENDPOINTS", None)

    def on_nodes(self, script: str, typed: Typed = ()) -> None:
        for machine in self.nodes:
            machine.run(script, typed=typed)

    def aws(self, arguments: str) -> str:
        """Runs the AWS CLI as the store's administrator."""
        options = "--endpoint-url https://s3.example.net --ca-bundle ca.crt --region us-east-1"
        return self.desk.run(f"set -a; . ./bucket.env; aws {options} {arguments}")

    # Observations.

    def doctor(self) -> dict[str, str]:
        """Maps the checks that don't pass to their problems."""
        report = json.loads(self.desk.run("keycluster doctor --json || [ $? = 1 ]"))
        problems = {check["name"]: [one["problem"] for one in check["findings"]] for check in report["checks"]}
        assert report["clean"] == (not any(problems.values()))
        return {name: "; ".join(texts) for name, texts in problems.items() if texts}

    def until_fit(self, *ignored: str) -> None:
        wait_for(lambda: self.doctor().keys() <= set(ignored), seconds_max=60, explain=self.doctor)

    def status(self) -> dict[str, dict[str, Any]]:
        shown = self.desk.run("keycluster status --json 2> /dev/null || true")
        return {node["id"]: node for node in json.loads(shown)["regions"]["on-prem-1"]["nodes"]}

    def until_serves(self, node: str) -> None:
        wait_for(lambda: self.status().get(node, {}).items() >= {"lease": True, "role": "voter"}.items())

    def make_keys(self, number: int) -> None:
        self.desk.run(f"{PYTHON} application.py payments.json {number}")
        self.keys += number

    def check_application(self, endpoints: str = "billing.json") -> None:
        assert int(self.desk.run(f"{PYTHON} application.py {endpoints}")) == self.keys > 0
        print(f"(the ciphertexts of all {self.keys:,} keys decrypt, with {endpoints})")

    def access_key_id(self, endpoints: str) -> str:
        return json.loads(self.desk.file(endpoints).read_text())["access_key_id"]

    def is_refused(self, endpoints: str) -> bool:
        shown = self.desk.run(f"keycluster alias list --endpoints {endpoints} && echo served || true")
        assert shown.endswith("served\n") or "UnrecognizedClientException" in shown
        return not shown.endswith("served\n")
