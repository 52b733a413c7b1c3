"""Reports on access and use, which the CLI, the console and the access review share. They read through the client.

access_reports.py   who can use a key, and who would gain or lose access under a new key policy
access_paths.py     the paths through roles by which principals can obtain a permission
role_chains.py      chains of AssumeRole calls
live_sessions.py    the holders of roles' sessions
principal_names.py  the names that select principals in a report
recent_calls.py     a key's recent calls, checked against a new key policy
last_use.py         the last use of keys and identities
primary_settings.py the policy and tags that a new replica takes over
kept_settings.py    the stored settings that a repeated command or form keeps
listings.py         all pages of the operators' lists
access_keys.py      the scope, owner and state of an access key
impacts/            the effects of destructive steps, for `--dry-run` and the console
command_lines.py    quoting for the commands that a report suggests
csv_cells.py        escaping for CSV files
"""
