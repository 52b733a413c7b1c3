"""Summaries of the trail's log files, from which searches and bills are answered (docs/reference/audit-search.md).

- `layout`: their names in the store
- `content`: their format
- `positions`: the hash chain positions that a summary covers
- `builder`: summarises records, and merges summaries
- `late_files`: how a file is found that arrives after its day is finished
- `uploads`, `merge_schedule`: a node's background work

`keycluster/trail/reading/summaries.py` reads them.

A *file summary* covers one log file, unless that is *small*: under 128 KiB of JSON, which is as cheap to read. A *day
summary* covers one account's files of one day, and is merged again after a late file. An *interim summary* covers the
current day so far, if it has at least 100 files. A merge extends the day's last summary, at low priority, and pauses
for a waiting bill or verification. A summary that would exceed its builder's memory isn't written, or for a day covers
only the first files.

A write's record is copied into its file summary, its day summary and normally up to five interim summaries. So
summaries save little time, and take much space, in a trail that consists mostly of writes.
"""
