"""The region's rows, commands and operations, by subject. `operations.py` collects their declarations."""
