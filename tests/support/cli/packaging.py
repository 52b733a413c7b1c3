"""The files that a wheel is built from."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SOURCES = ("Makefile", "setup.py", "pyproject.toml", "runtime.lock", "README.md")
SOURCES += ("keycluster", "client", "cluster", "node", "simulations")
