"""The helper process that reads the trail for a node's callers (`node/audit/lookup_service.py`).

- `process`: the entry point
- `pages`: searches one page of an account's events, newest first, with bounded work
- `account_files`: lists an account's files
- `link_index`: a cache of each account's sessions, aliases and renames, with which a search is extended
- `summaries`: a cache of each file's times and terms, with which a search skips files
- `file_cache`: a cache of the large files that were searched last
- `usage_report`, `verification`: the reports of `GetUsage` and `VerifyTrail`
"""
