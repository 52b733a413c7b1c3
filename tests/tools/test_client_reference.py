"""The client reference shows the signatures that the clients really have."""

import inspect
import re

import pytest

from keycluster import KeyClient, SyncKeyClient
from keycluster.hsm import HsmClient
from tools.generate import ROOT

SIGNATURE = r"^### {client}\.(\w+)\n\n```text\n(.*?)\n```"


def parameters(function):
    listed = inspect.signature(function).parameters.values()
    return [(one.name, one.kind, one.default is one.empty) for one in listed if one.name != "self"]


@pytest.mark.parametrize("client", [KeyClient, SyncKeyClient, HsmClient])
def test_each_method_has_its_real_parameters(client):
    page = (ROOT / "docs/reference/client.md").read_text()
    shown = re.findall(SIGNATURE.format(client=client.__name__), page, re.MULTILINE | re.DOTALL)
    assert shown
    for name, signature in shown:
        method = getattr(client, name)
        if isinstance(method, property):
            continue
        # Defaults name constants of the client's modules, and only their presence is compared.
        source = re.sub(r" = .*,$", " = None,", signature, flags=re.MULTILINE)
        defined = {}
        exec(f"from __future__ import annotations\n{source}: ...", defined)
        assert parameters(defined[name]) == parameters(method), name
