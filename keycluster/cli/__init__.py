"""The command line. `main.py` selects the command, each subpackage has the commands of one subject, and `common/` has
the code that they share. Commands import most of their dependencies lazily, which keeps `--help` fast.
"""
