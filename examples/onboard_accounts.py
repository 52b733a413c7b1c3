"""Onboards the customers of a CSV file: for each an account, its administrator, a key, an alias, a grant and a quota.

    name,subject,keys_max,calls_per_second
    acme,ann@acme.example,10,500

The administrator is the role `admin`, for the issuer's tokens with that subject, so no secret is handed out. The role
also trusts this job until the account is complete. A second run completes unfinished accounts, and changes no others.
Run one at a time. docs/operate/accounts.md creates the three credentials.
"""

import argparse
import csv
import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import zip_longest
from pathlib import Path
from typing import Any

from keycluster import Credentials, SyncKeyClient, errors, read_endpoints

ALIAS = "alias/data"
DESCRIPTION = "Created at onboarding, for the platform"
GRANTED = ["Encrypt", "Decrypt", "GenerateDataKey", "ReEncryptFrom", "ReEncryptTo"]
QUOTAS = ("keys_max", "calls_per_second")
COLUMNS = {
    "name": (r"(?![0-9-]+$)[a-z0-9][a-z0-9._-]{0,62}", "up to 63 of a-z, 0-9 and ._- with a letter"),
    "subject": (r"[^*?$\n\ufffd]{1,255}", "a token's exact subject, in UTF-8"),
    **dict.fromkeys(QUOTAS, (r"([1-9][0-9]{0,5})?", "empty, or a number from 1 to 999999")),
}


def read_customers(file: Path) -> list[dict[str, str]]:
    """Raises ValueError for the first bad line. Names are permanent, so nothing is guessed."""
    content = file.read_bytes()
    text = content.decode(json.detect_encoding(content), "replace")
    delimiter = ";" if ";" in text.lstrip().partition("\n")[0] else ","  # Excel's choice depends on the locale.
    reader, lines = csv.reader(text.splitlines(keepends=True), delimiter=delimiter, skipinitialspace=True), []
    for row in reader:
        cells = [cell.strip() for cell in row]
        while cells and not cells[-1]:
            cells.pop()
        if cells:
            lines.append((reader.line_num, cells))
    (number, header), *lines = lines or [(1, [])]
    header = [column.lower() for column in header]
    if not {"name", "subject"} <= set(header) <= COLUMNS.keys() or len(set(header)) < len(header):
        raise ValueError(f"line {number} must name the columns name and subject, and may add {' and '.join(QUOTAS)}")
    customers: dict[str, dict[str, str]] = {}
    for number, cells in lines:
        if len(cells) > len(header):
            raise ValueError(f"line {number} has more cells than there are columns")
        customer = dict(zip_longest(header, cells, fillvalue=""))
        for column, cell in customer.items():
            pattern, meaning = COLUMNS[column]
            if not re.fullmatch(pattern, cell):
                raise ValueError(f"line {number}: {column} must be {meaning}, not {cell!r}")
        if customers.setdefault(customer["name"], customer) is not customer:
            raise ValueError(f"line {number} repeats the name {customer['name']}")
    return list(customers.values())


def policy(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **one} for one in statements]})


class Onboarding:
    def __init__(self, options: argparse.Namespace, customers: list[dict[str, str]], stack: ExitStack) -> None:
        if not options.quotas and any(one.get(column) for one in customers for column in QUOTAS):
            raise ValueError("the file has quotas, which the scope accounts can't set: give --quotas")

        def connect(file: str) -> SyncKeyClient:
            return stack.enter_context(SyncKeyClient.from_endpoints(file))

        self.options = options
        self.accounts, self.job = connect(options.accounts), connect(options.job)
        self.quotas = options.quotas and connect(options.quotas)
        self.region = read_endpoints(options.job).region
        # A role's next session has another ARN, and a repeated CreateAccount needs the same trust policy.
        caller = self.job.sts.get_caller_identity().arn
        self.job_arn = re.sub(r":sts::(\d+):assumed-role/([^/]+)/.*", r":iam::\1:role/\2", caller)
        _, self.partition, _, _, self.platform, resource = self.job_arn.split(":", 5)
        if resource == "root":
            raise ValueError("--job needs a user or role, because a root can't assume roles")
        if options.grantee.split(":")[4:5] != [self.platform]:  # A handed-over account's grant can't be corrected.
            raise ValueError(f"--grantee must be the ARN of a principal in the job's account, {self.platform}")

    def onboard(self, customer: dict[str, str]) -> str:
        """Returns a line with the account's name, its administrator's role, its key and the outcome."""
        issuer = self.options.issuer.removeprefix("https://")

        def administrator(account: str) -> dict[str, Any]:
            return {
                "Principal": {"Federated": f"arn:{self.partition}:iam::{account}:oidc-provider/{issuer}"},
                "Action": "sts:AssumeRoleWithWebIdentity",
                "Condition": {"StringEquals": {f"{issuer}:sub": customer["subject"]}},
            }

        trust = policy(administrator(""), {"Principal": {"AWS": self.job_arn}, "Action": "sts:AssumeRole"})
        opened = self.accounts.create_account(name=customer["name"], trust_policy=trust)
        account, role = opened.account, opened.role_arn or ""
        try:
            session = self.job.sts.assume_role(role_arn=role, role_session_name="onboarding", duration_seconds=900)
        except errors.AccessDeniedException:
            if opened.is_new:
                raise
            # The account has been handed over, if it has the alias: that comes after the quota, key and grant.
            alias = f"arn:{self.partition}:kms:{self.region}:{account}:{ALIAS}"
            return f"{opened.name} {role} {self.job.describe_key(key_id=alias).key_metadata.arn} exists"
        if quota := {column: int(customer[column]) for column in QUOTAS if customer.get(column)}:
            self.quotas.set_account_quota(account=account, **quota)
        secret = Credentials(session.credentials.access_key_id, session.credentials.secret_access_key)
        with SyncKeyClient.from_endpoints(self.options.job, credentials=secret) as admin:
            key = self.find_or_create_key(admin, account)
            # Repeating a grant that has a name returns the same grant.
            admin.create_grant(key_id=key, grantee_principal=self.options.grantee, operations=GRANTED, name="platform")
            if not admin.list_aliases(key_id=key).aliases:
                admin.create_alias(alias_name=ALIAS, target_key_id=key)
            admin.iam.update_assume_role_policy(role_name="admin", policy_document=policy(administrator(account)))
        return f"{opened.name} {role} {key} onboarded"

    def find_or_create_key(self, admin: SyncKeyClient, account: str) -> str:
        """An interrupted run may have left a key without its alias, so the description identifies it."""
        for page in admin.paginate(admin.list_keys):
            for key in page.keys:
                if admin.describe_key(key_id=key.key_arn).key_metadata.description == DESCRIPTION:
                    return key.key_arn
        key_policy = policy(
            {"Principal": {"AWS": account}, "Action": "kms:*", "Resource": "*"},
            {"Principal": {"AWS": self.platform}, "Action": "kms:DescribeKey", "Resource": "*"},
        )
        return admin.create_key(description=DESCRIPTION, policy=key_policy).key_metadata.arn or ""


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, help="the CSV file")
    parser.add_argument("--issuer", required=True, metavar="URL", help="the administrators' registered issuer")
    parser.add_argument("--grantee", required=True, metavar="ARN", help="the platform's role, which uses the keys")
    parser.add_argument("--accounts", required=True, metavar="FILE", help="an operator with the scope accounts")
    parser.add_argument("--job", required=True, metavar="FILE", help="a user or role that may assume the new roles")
    parser.add_argument("--quotas", metavar="FILE", help="an operator with the scope daily, if the file has quotas")
    options, failures = parser.parse_args(arguments), 0
    with ExitStack() as stack:
        try:
            customers = read_customers(options.file)
            onboarding = Onboarding(options, customers, stack)
        except (OSError, ValueError, csv.Error, errors.KeyclusterError) as error:
            print(f"nothing was created: {error}", file=sys.stderr)
            return 2
        pool = ThreadPoolExecutor(8)
        stack.callback(pool.shutdown, cancel_futures=True)
        for customer, result in [(one, pool.submit(onboarding.onboard, one)) for one in customers]:
            try:
                print(result.result(), flush=True)
            except errors.KeyclusterError as error:
                failures += 1
                print(f"{customer['name']}: {error}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
