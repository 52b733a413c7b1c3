"""Checks a delivered audit trail from its files alone, without a region.

- `files`: the files from all places that the trail was delivered to, read as one
- `digest_files`: reads a digest and checks its signature
- `record_chains`: the chain that each node's records form
- `digest_chain`: the chain that each account's digests form
- `removal_notes`: the files that retention has removed, by its signed notes
- `incidents`: lost nodes and restores, by the trail's own records
- `trail`: checks a whole trail by these, and lists what is wrong (`report`)
- `coverage`: the files of a period that can be trusted, and the times that they don't cover
- `head`: the newest digests, as a witness notes them
- `serve`: answers what `aws cloudtrail validate-logs` asks
"""
