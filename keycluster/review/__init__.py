"""The access review of a whole account, for the CLI and the console.

`snapshot.py` reads the account's keys and identities. The rest runs the region's own policy evaluation on that copy, so
that a review of millions of pairs of keys and principals doesn't slow the region down: `principals.py` rebuilds the
principals, `key_sets.py` and `permissions.py` find their keys, and `report.py` derives the findings.

Only operators may read the guardrail, so the region tells the review which actions it denies, always or under
conditions. A statement that depends on a particular key or caller makes the access conditional. Thousands of different
key policies that each test every principal, such as by `aws:PrincipalArn`, make a review much slower.
"""
