"""Reads the audit trail's delivered files: to search them, and to count what each account used.

- `sources`: where files come from: folders, and the interface of whatever else has names and contents
- `buckets`: a bucket as such a source
- `files`: which files there are, and what is in one
- `events`: the members of a record that are searched and counted
- `catalogue`, `filters`: the names of events, and the names that a search takes
- `query`: searches records, in order of time; `sessions` follows an access key into its role sessions
- `restores`: the writes that a restore undid
- `usage`: counts an account's calls and key-hours of a month, the latter by `lifecycles`
- `prices`: what they cost

Files and records may be there twice, in one folder or in several: `events.SeenEvents` counts each event once.
"""
