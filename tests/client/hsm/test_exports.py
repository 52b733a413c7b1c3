"""`keycluster.hsm` is all that an application needs to import."""

import inspect
import re
import subprocess
import sys

from keycluster import hsm


def test_every_type_in_a_public_signature_is_exported():
    exported = [getattr(hsm, name) for name in hsm.__all__]
    methods = [method for name, method in vars(hsm.HsmClient).items() if not name.startswith("_")]
    annotated = (*exported, *methods, hsm.HsmClient.__init__, hsm.HsmRefusal.__init__)
    hints = [str(hint) for each in annotated for hint in inspect.get_annotations(each).values()]
    used = re.findall(r"keycluster[\w.]*\.(\w+)", " ".join(hint for hint in hints if "ClassVar" not in hint))
    assert set(used) - set(hsm.__all__) == {"NodeId"}  # A plain string at run time.
    assert set(hsm.__all__) <= set(dir(hsm))
    assert not hasattr(hsm, "Officer")


def test_import_loads_no_cryptography_event_loop_or_server_code():
    program = "import sys; from keycluster.hsm import HsmClient; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    assert "keycluster.client.hsm.client" in loaded
    assert not loaded & {"cryptography", "trio", "anyio", "keycluster.node", "keycluster.cluster.schema"}
