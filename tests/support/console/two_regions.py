"""A console in front of two linked regions, with a client for each."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from keycluster import SyncKeyClient, errors, read_endpoints
from tests.support.console.site import WAIT_S_MAX, ConsoleSite, console_site
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

US, EU = "us-east-1", "eu-west-1"


@dataclass
class TwoRegions:
    site: ConsoleSite
    us: SyncKeyClient
    eu: SyncKeyClient

    def replicated_key(self) -> str:
        key = self.us.create_key(multi_region=True).key_metadata.key_id
        self.us.replicate_key(key_id=key, replica_region=EU)
        self.wait_for_replica(key)
        return key

    def wait_for_replica(self, key: str) -> None:
        def is_enabled():
            with suppress(errors.NotFoundException):
                return self.eu.describe_key(key_id=key).key_metadata.enabled

        wait_for(is_enabled)


@contextmanager
def two_regions(directory: Path) -> Iterator[TwoRegions]:
    with (
        dev_region(directory, "--nodes", "1", "--regions", f"{US},{EU}") as region,
        console_site(region) as site,
        SyncKeyClient(read_endpoints(region.endpoints_file, EU), timeout=WAIT_S_MAX) as eu,
    ):
        yield TwoRegions(site, site.operator.client, eu)
