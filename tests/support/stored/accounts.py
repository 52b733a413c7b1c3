"""The contents of the recording `accounts`. NAME.json is each account's endpoints file, and NAME.sealed its message."""

from typing import Final

STATES: Final = {"active": "Active", "suspended": "Suspended", "closing": "Closing", "erased": "Closed"}
"""Each account's state, by its name."""
PLAINTEXT: Final = "plaintext"
GUARDRAIL: Final = "guardrail.json"
GUARDRAIL_POLICY: Final = {
    "Version": "2012-10-17",
    "Statement": [{"Sid": "NoDeletion", "Effect": "Deny", "Action": "kms:ScheduleKeyDeletion", "Resource": "*"}],
}
ACCOUNT_LIST: Final = "accounts.json"
"""The output of `account list --json`."""
RECORDS: Final = "records.json"
"""The output of `audit query --json` for the finished days."""
UNTIL: Final = "until"
"""The end of the finished days."""
