"""Reads the audit trail's delivered files, to search them and to count each account's usage.

- `sources`: the interface for sources of files, and its implementation for directories
- `buckets`: the implementation for buckets
- `files`: lists and decompresses files; `parts` divides large ones
- `account_files`: an account's files in one region; `trail_days` lists them, as `days`
- `finished_days`: spares both the listing of a day that is finished
- `events`: the record fields that are searched and counted
- `catalogue`, `filters`: event names, and parsers for search filters
- `iam_resources`, `attributes`: the IAM resources that a record names, and CloudTrail's lookup attributes
- `query`: the filters of every search, and a plain scan
- `search`, `time_order`: the search engine, and the order of its records
- `shared_calls`, `account_names`: for all accounts, the calls that are in two trails, and the accounts' names
- `summary_filter`, `excerpts`, `totals`: use summaries to skip files, and to add up calls
- `links`: extends a search to an access key's sessions, an alias's keys and a user's other names
- `reach`, `search_warnings`: the records that a search can't reach, and the warnings in its result
- `requests`, `callers`: the request and the results of a search, in the API's types
- `restores`: the writes that a restore undid
- `usage`: counts an account's calls and key-hours for a month
- `call_counts`: the calls; `key_records`, `inventories`, `lifecycles`: the key-hours
- `scratch`: collections that spill to disk
- `prices`: turns usage into a bill

Files and records may be duplicated, in one directory or across several. `events.SeenEvents` deduplicates them.
"""
