"""The replicated key state machine, which applies committed commands. The entry point is in `apply.py`."""
