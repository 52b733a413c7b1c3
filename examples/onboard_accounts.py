"""Opens an account for each name in a file, with a role as its administrator. A second run changes nothing.

keycluster access-key create --account 123456789012 --scope accounts --accounts-max 1000 --save onboarding.json
python examples/onboard_accounts.py onboarding.json names.txt trust.json

If the region has a quorum, only the first command needs the officers' approval.
"""

import sys
from pathlib import Path

from keycluster import SyncKeyClient


def main(endpoints: str, names_file: str, trust_file: str) -> int:
    names, trust_policy = Path(names_file).read_text().split(), Path(trust_file).read_text()
    failures = 0
    with SyncKeyClient.from_endpoints(endpoints) as client:
        requests = ({"name": name} for name in names)
        results = client.map(client.create_account, requests, trust_policy=trust_policy, concurrency=16)
        for name, result in zip(names, results, strict=True):
            if isinstance(result, Exception):
                failures += 1
                print(f"{name}: {result}", file=sys.stderr)
            else:
                print(name, result.role_arn, "created" if result.is_new else "exists")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
