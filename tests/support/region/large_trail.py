"""Fills an audit store with an account's records, as three nodes would have delivered them."""

import random
import time
from pathlib import Path

from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.record import VERSION, AuditRecord, RecordedCaller, RequestOrigin
from keycluster.simulations.benchmarks.trail_search import REGION, deliver

NODES = ("a", "b", "c")
DELIVER_S = 300
RARE_USER = "intruder"
"""The user of the trail's oldest record, which was denied, and of no other."""


def key_id(number: int) -> str:
    return f"{number:08x}-12ab-34cd-56ef-1234567890ab"


def write_trail(objects: Path, account: str, *, records: int, seconds: int, keys: int) -> None:
    """Writes calls by twenty users with random keys, spread evenly over the last `seconds`."""
    draw, begin = random.Random(1), int(time.time()) - seconds - 60
    origin = RequestOrigin("192.0.2.1", "Boto3/1.42.0 md/Botocore#1.42.0", "TLSv1.3", "TLS_AES_128_GCM_SHA256")

    def call(number: int, moment: float, user: str) -> AuditRecord:
        key = f"arn:aws:kms:{REGION}:{account}:key/{key_id(draw.randrange(keys))}"
        return AuditRecord(
            account=account,
            number=number,
            time=int(moment * SECOND),
            operation=draw.choice(("Encrypt", "Decrypt", "Decrypt")),
            request_id=draw.randbytes(16).hex(),
            access_key_id=f"AKIA{user.upper():X>16}",
            origin=origin,
            parameters=(key, None, {"table": "customers", "row": str(draw.randrange(10**9))}),
            resource=key,
            error="AccessDenied" if user == RARE_USER else "",
            caller=RecordedCaller(f"arn:aws:iam::{account}:user/{user}", f"AIDA{user.upper():X>16}", None),
            version=VERSION,
        )

    count, files = -(-records // len(NODES)), seconds // DELIVER_S
    for node in NODES:
        heads = None
        for segment in range(files):
            calls = [
                call(
                    number + 1,
                    begin + number * seconds / count,
                    RARE_USER if (node, number) == (NODES[0], 0) else f"app{draw.randrange(20)}",
                )
                for number in range(count * segment // files, count * (segment + 1) // files)
            ]
            heads = deliver(objects, calls, node=node, incarnation=node, segment=segment, heads=heads)
