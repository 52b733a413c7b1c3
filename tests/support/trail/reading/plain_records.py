"""Writes trail files from plain dictionaries, for records that only another release or a restore produces."""

import gzip
import itertools
import json
from pathlib import Path
from typing import Any

from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, moment

_numbers = itertools.count(1)


def root(account: str = ACCOUNT, access_key_id: str = ACCESS_KEY) -> dict[str, str]:
    return {"type": "Root", "accountId": account, "accessKeyId": access_key_id, "arn": f"arn:aws:iam::{account}:root"}


def event(
    time: str,
    operation: str,
    parameters: dict[str, Any] | None = None,
    *,
    account: str = ACCOUNT,
    chain: dict[str, Any] | None = None,
    **fields: Any,
) -> dict[str, Any]:
    """A call by the account's root. `operation` is the catalogue's name, such as `iam:DeleteUser`."""
    number = next(_numbers)
    service, _, title = operation.rpartition(":")
    return {
        "eventID": f"event-{number}",
        "eventTime": f"{moment(time):%Y-%m-%dT%H:%M:%SZ}",
        "eventName": title,
        "eventSource": f"{service or 'kms'}.amazonaws.com",
        "awsRegion": "us-east-1",
        "recipientAccountId": account,
        "userIdentity": root(account),
        "requestParameters": parameters,
        "additionalEventData": {"keycluster": {"incarnation": "a", "number": number, **(chain or {})}},
        **fields,
    }


def on_key(key_arn: str) -> list[dict[str, str]]:
    return [{"type": "AWS::KMS::Key", "ARN": key_arn, "accountId": key_arn.split(":")[4]}]


def write_files(directory: Path, *events: dict[str, Any]) -> None:
    """Writes one file for each record."""
    for one in events:
        time, account = moment(one["eventTime"].rstrip("Z")), one["recipientAccountId"]
        name = f"{account}_CloudTrail_us-east-1_{time:%Y%m%dT%H%M}Z_{next(_numbers):016}.json.gz"
        path = directory / f"AWSLogs/{account}/CloudTrail/us-east-1/{time:%Y/%m/%d}" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(json.dumps({"Records": [one]}, separators=(",", ":")).encode()))


def add_regions_trail(directory: Path) -> None:
    """Adds the region's own trail, with no records. Without it, a search of files is incomplete."""
    (directory / f"AWSLogs/{'0' * 12}/CloudTrail/us-east-1").mkdir(parents=True, exist_ok=True)
