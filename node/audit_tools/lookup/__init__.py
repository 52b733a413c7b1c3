"""The helper process that reads the trail for a node's callers (`node/audit/lookup_service.py`).

- `process`: the entry point
- `pages`: searches one page of an account's events, newest first, with bounded work
- `total_pages`: adds up one page of totals from summaries
- `paging`: a page's limits and cursor
- `link_index`: collects each account's sessions, aliases and renames, with which a search is extended
- `file_cache`: a cache of the large files that were searched last
- `usage_report`, `verification`: the reports of `GetUsage` and `VerifyTrail`
"""
