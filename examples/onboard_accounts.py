"""Opens an account for each line of a file, with a role as its administrator. A second run changes nothing.

keycluster access-key create --account 123456789012 --scope accounts --accounts-max 1000 --save onboarding.json
python examples/onboard_accounts.py onboarding.json names.txt trust.json

The file has one name on each line, in UTF-8 or UTF-16, as a spreadsheet saves one column. Empty lines and those that
begin with # are skipped. If the region has a quorum, only the first command needs the officers' approval.
"""

import csv
import json
import sys
from pathlib import Path

from keycluster import SyncKeyClient


def read_text(file: str) -> str:
    content = Path(file).read_bytes()
    return content.decode(json.detect_encoding(content))


def read_names(file: str) -> list[str]:
    """Raises ValueError for a line with several cells. Names are permanent, so nothing is guessed."""
    names = []
    for number, row in enumerate(csv.reader(read_text(file).splitlines()), 1):
        cells = [cell.strip() for cell in row if cell.strip()]
        if cells and not cells[0].startswith("#"):
            if len(cells) > 1:
                raise ValueError(f"line {number} of {file} has more than one name")
            names += cells
    return names


def main(endpoints: str, names_file: str, trust_file: str) -> int:
    try:
        names, trust_policy = read_names(names_file), read_text(trust_file)
    except (OSError, ValueError) as error:
        print(f"no account was opened: {error}", file=sys.stderr)
        return 2
    failures = 0
    with SyncKeyClient.from_endpoints(endpoints) as client:
        requests = ({"name": name} for name in names)
        results = client.map(client.create_account, requests, trust_policy=trust_policy, concurrency=16)
        for name, result in zip(names, results, strict=True):
            if isinstance(result, Exception):
                failures += 1
                print(f"{name}: {result}", file=sys.stderr)
            else:
                print(name, result.role_arn, "created" if result.is_new else f"exists, created by {result.creator}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
