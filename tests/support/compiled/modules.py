"""The modules that `setup.py` compiles."""

import runpy

from tests.compiled.run import ROOT

REQUEST_PATH = runpy.run_path(str(ROOT / "setup.py"))["REQUEST_PATH"]
MODULES = [f"keycluster.{path.removesuffix('.py').replace('/', '.')}" for path in REQUEST_PATH]
