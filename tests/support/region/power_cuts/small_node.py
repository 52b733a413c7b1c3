"""Runs `keycluster` like `tests/support/region/short_log.py`, and with early checkpoints, so that a short run performs
every kind of disk operation that a long one does."""

import runpy
from pathlib import Path

from keycluster.cluster.store import database

WAL_PAGES = 20

if __name__ == "__main__":
    database.WAL_PAGES_LARGE = WAL_PAGES
    runpy.run_path(str(Path(__file__).parent.parent / "short_log.py"), run_name="__main__")
