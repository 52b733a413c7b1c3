"""The region's rows, commands and operations, by subject. `operations.py` collects their declarations.

The state machine and a node's handlers have the same subjects.
"""
