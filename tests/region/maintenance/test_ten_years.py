"""A region with a link and an HSM cluster outlives its first certificates, with only the manual's renewals."""

import json
import sys
import time
from contextlib import ExitStack, closing

import pytest

from tests.support.fake_time import FakeTime
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.region.hosts import Hosts
from tests.support.waiting import wait_for

pytestmark = pytest.mark.nightly

DAY_S, YEAR = 86_400, 365
ACCOUNT = "123456789012"
TENANT = "--tenant tenant --passphrase-file passphrase"
HSMS = ("hsm-a", "hsm-b")
NODE = """
from keycluster.__main__ import main
from keycluster.node.kms.upkeep.rotation import certificates
certificates.LOOK_EVERY_S = 1
raise SystemExit(main())
"""
"""A node checks its certificates' age once an hour by the monotonic clock, which doesn't jump."""


class AgingRegion(Hosts):
    """All calls go through the command line, because the test's own process has the real time."""

    def __init__(self, folder, nodes, clock):
        folder.mkdir()
        super().__init__(folder)
        self.name, self.nodes, self._clock = folder.name, nodes, clock

    def local(self, line, given=""):
        """Runs a command that uses files in the region's directory."""
        return self.run(*line.split(), given=given.encode(), seconds_max=120)

    def _call(self, line, given):
        return self._clock.run([*line.split(), "--endpoints", str(self.endpoints)], given)

    def ask(self, line):
        status, output, errors = self._call(line, "")
        assert status == 0, errors
        return output.strip()

    def read(self, line):
        return json.loads(self.ask(f"{line} --json"))

    def poll(self, line, holds, given=""):
        """Repeats a command, whatever its exit status, until `holds` is true of its output. Returns the output."""
        output = errors = ""

        def attempt():
            nonlocal output, errors
            _, output, errors = self._call(line, given)
            return output and holds(output)

        wait_for(attempt, explain=lambda: f"{self.name}: {line}: {output}{errors}")
        return output

    def start(self, name):
        super().start(name, program=(sys.executable, "-c", NODE))
        self._nodes[name].wait_for_line("node is up")

    def found(self):
        for name in self.nodes:
            self.configure(name, az=name, processes=1)
            file = self.folder / name / "node.toml"
            file.write_text(file.read_text().replace("on-prem-1", self.name))
            if name == self.nodes[0]:
                self.init(name)
            else:
                self.local(f"node join --config {name}/node.toml", self.ask(f"node create-token --az {name}"))
            self.start(name)
        self.ask("endpoints update")

    def confirm_day(self, day):
        def is_reached(text):
            return round((json.loads(text)["ClusterTime"] - time.time()) / DAY_S) == day

        self.poll("region confirm-time --dry-run --json", is_reached)
        self.ask("region confirm-time")

    def until_healthy(self):
        def passes(text):
            passed = {check["name"] for check in json.loads(text)["checks"] if check["result"] == "ok"}
            return passed >= {"quorum", "nodes", "clocks", "certificates", "links", "key-stores"}

        self.poll("doctor --json", passes)

    def encrypt(self, key):
        return self.poll(f"data encrypt --key {key}", bool, "a secret")

    def decrypts(self, ciphertext):
        assert self.poll("data decrypt", bool, ciphertext) == "a secret"


class Company:
    def __init__(self, folder, clock, stack):
        self._clock, self._stack, self.hsms = clock, stack, {}
        self.regions = self.east, self.west = (
            AgingRegion(folder / "east", "abc", clock),
            AgingRegion(folder / "west", "d", clock),
        )
        for region in self.regions:
            stack.callback(region.end)
            region.found()
        self._link()
        self._connect_key_store()

    def _link(self):
        pairs = [(self.east, self.west), (self.west, self.east)]
        offers = {own: own.read(f"region link offer {peer.name} --account {ACCOUNT}") for own, peer in pairs}
        for own, peer in pairs:
            (file := own.folder / "offer").write_text(offers[peer]["Offer"])
            own.ask(f"region link accept {peer.name} --offer {file} --fingerprint {offers[peer]['Fingerprint']}")
        for region in self.regions:
            region.poll("region link list --json", lambda text: json.loads(text)["Links"][0]["State"] == "active")

    def _connect_key_store(self):
        east, (first, second) = self.east, HSMS
        (east.folder / "passphrase").write_text("a long passphrase")
        for name in HSMS:
            (east.folder / f"{name}.toml").write_text(CONFIG.format(name=name, address=free_address()))
        made = json.loads(east.local(f"hsm init --config {first}.toml {TENANT} --json"))
        self.start_hsm(first)
        east.local(f"hsm join --config {second}.toml {TENANT}")
        self.start_hsm(second)
        east.local(f"hsm register {TENANT}")
        east.local(
            f"key-store create ours --cluster {made['ClusterId']} --trust-anchor tenant/ca.pem", made["Password"]
        )
        east.ask("key-store connect ours")

    def start_hsm(self, name):
        process = start_node(f"{name}.toml", is_hsm=True, log=self.east.folder / f"{name}.log", cwd=self.east.folder)
        self.hsms[name] = self._stack.enter_context(process)
        process.wait_for_line("is up")

    def renew_hsm_certificates(self):
        """Follows docs/hsm/cluster.md."""
        for name in HSMS:
            assert self.hsms[name].stop() == 0
            self.east.local(f"hsm renew --config {name}.toml {TENANT}")
            self.start_hsm(name)
        self.east.local(f"hsm register --renew {TENANT}")

    def jump_to(self, day):
        self._clock.jump_to(day)
        for region in self.regions:
            region.confirm_day(day)
        for region in self.regions:
            region.until_healthy()

    def restart(self):
        """Ends all connections, which would hide an expired certificate."""
        for process in (*self.regions, *self.hsms.values()):
            process.end()
        for name in HSMS:
            self.start_hsm(name)
        for region in self.regions:
            for name in region.nodes:
                region.start(name)
        for region in self.regions:
            region.until_healthy()

    def create_keys(self):
        """Returns a single-Region key, a replicated key and an HSM key."""
        kinds = ("", "--multi-region", "--key-store ours")
        plain, replicated, in_hsm = (self.east.ask(f"key create {kind}") for kind in kinds)
        self.east.ask(f"key replicate {replicated} west")
        return plain, replicated, in_hsm

    def encrypt(self, keys):
        return [self.east.encrypt(key) for key in keys]

    def decrypts(self, ciphertexts):
        for ciphertext in ciphertexts:
            self.east.decrypts(ciphertext)
        self.west.decrypts(ciphertexts[1])


@pytest.fixture
def clock(tmp_path, monkeypatch):
    with closing(FakeTime(tmp_path, monkeypatch)) as made:
        yield made


@pytest.mark.timeout(1200)
def test_the_first_ciphertexts_decrypt_after_ten_years(tmp_path, clock):
    with ExitStack() as stack:
        company = Company(tmp_path, clock, stack)
        east, keys = company.east, company.create_keys()
        for key in keys[:2]:
            east.ask(f"key enable-rotation {key}")
        first = company.encrypt(keys)

        # Keys rotate after one year, and nodes renew their certificates after five.
        for day in (YEAR + 10, 5 * YEAR + 10, 10 * YEAR - 20):
            company.jump_to(day)
            company.decrypts(first)
        assert "expires" in east.local(f"hsm status {TENANT}")
        company.renew_hsm_certificates()

        # All first certificates have expired now, except the CAs', which the leaders renew.
        company.jump_to(10 * YEAR + 30)
        company.decrypts(first)
        company.restart()
        company.decrypts(first)
        company.decrypts(company.encrypt(keys))
        company.decrypts(company.encrypt(company.create_keys()))
        assert "expire" not in east.local(f"hsm status {TENANT}").lower()
        for key in keys[:2]:
            assert len(east.read(f"key rotations {key}")["Rotations"]) == 4  # The first material, and three more.
        for region in company.regions:
            assert "the region's new CA certificate" in region.ask("endpoints update")
        company.decrypts(first)


def test_doctor_s_advice_saves_a_client_from_its_expiring_ca_file(tmp_path, clock, request):
    region = AgingRegion(tmp_path / "east", "a", clock)
    request.addfinalizer(region.end)
    region.found()
    ciphertext = region.encrypt(region.ask("key create"))
    for day in (9 * YEAR, 15 * YEAR, 20 * YEAR - 100):
        clock.jump_to(day)
        region.confirm_day(day)
    # Another region's CA in the file expires much later.
    (other := AgingRegion(tmp_path / "west", "b", clock)).configure("b", az="b")
    other.init("b")
    with (region.folder / "region.ca.pem").open("a") as file:
        file.write((other.folder / "region.ca.pem").read_text())

    assert "$ keycluster endpoints update" in region.poll("doctor", lambda text: "region.ca.pem expires in" in text)
    region.ask("endpoints update")
    assert "region.ca.pem" not in region.poll("doctor", bool)
    clock.jump_to(21 * YEAR)
    region.confirm_day(21 * YEAR)
    region.decrypts(ciphertext)
