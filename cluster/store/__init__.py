"""A node's two databases: the Raft log and the applied key state, in SQLite, authenticated (security.md, 5).

Modules, each built on those above it:

- `errors`: the errors of a store, by their cause.
- `authentication`: MACs, the log's chain, the state's set hash. No files.
- `wal`: tells a torn write-ahead log from a damaged one, before SQLite opens it.
- `database`: one SQLite file: creation, opening, transactions, checkpoints.
- `log`: `LogStore`, the log with term and vote.
- `rows`, `snapshot`, `state`: rows and verification of a whole database, snapshot files, and `StateStore` with its
  view and transaction.
- `recovery`: checks that a log and a state are consistent.

Three kinds of damage can't be detected here:

- Damage inside the very last commit looks like a torn write.
- A complete older copy of the files is consistent in itself. Peers detect this case and the previous one: each member
  records the last entry that each other member has acknowledged (`LogStore.witness`).
- A row can vanish because its page is damaged while the store is open. It reads as absent until the next start checks
  the set hash. An altered row is never served.
"""
