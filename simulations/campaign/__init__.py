"""Campaigns: run a range of seeds, then shrink the failures and draw their timelines.

- `origin`: the code and package versions that a run used.
- `worker`: a process that executes runs one at a time. `pool`: workers on this machine. `remote`: workers on many
  machines, through Dask.
- `campaign`: distributes seeds and counts each once. `totals`: aggregate results and coverage gaps.
- `shrink`: finds the smallest run that still fails. `findings`: the files written for a failure. `replay_file`: the
  file that reproduces a run.

A simulator is identified by its module, which provides `SUPPORTED` and `run`.
"""
