"""A node's two databases: the Raft log and the applied key state, in SQLite, authenticated (security.md, 5).

Modules, each built on those above it:

- `errors`: the errors of a store, by their cause.
- `authentication`: MACs, the log's chain, the state's set hash. No files.
- `wal`: tells a torn write-ahead log from a damaged one, before SQLite opens it.
- `structure`: checks a SQLite file's pages, and copies its rows into a new file.
- `database`: one SQLite file: creation, opening, transactions, checkpoints, rewrites.
- `log`: `LogStore`, the log with term and vote.
- `rows`, `verification`, `snapshot`, `state`: authenticated reads, verification of all rows, snapshot files, and
  `StateStore` with its view and transaction.
- `recovery`: checks that a log and a state are consistent.

Three kinds of damage can't be detected here:

- Damage inside the very last commit looks like a torn write.
- A complete older copy of the files is consistent in itself. Peers detect this case and the previous one: each member
  records the last entry that each other member has acknowledged (`LogStore.witness`).
- While the store is open, a read can't tell that a page is outdated or has lost its last rows, if the remaining rows
  are authentic. The next verification finds that.
"""
