"""The helper process that reads the trail for a node's callers (`node/kms/audit/lookup_service.py`).

- `process`: the entry point
- `pages`: answers `LookupEvents` with a slice of a search's stream
- `streams`, `total_pages`: start a stream at a cursor, and take pages of events and of totals from it
- `paging`: a page's limits and cursor
- `link_index`: collects each account's sessions, aliases and renames, with which a search is extended
- `usage_report`, `verification`: the reports of `GetUsage` and `VerifyTrail`
"""
