"""Summaries of the trail's log files, from which searches and bills are answered (docs/reference/audit-summaries.md).

- `layout`: their names in the store
- `content`: their format
- `positions`: the hash chain positions that a summary covers
- `builder`: summarises records, and merges summaries
- `late_files`: how a file is found that arrives after its day is finished
- `uploads`, `merge_schedule`: a node's background work

`keycluster/trail/reading/summaries.py` reads them.
"""
