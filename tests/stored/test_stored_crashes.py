"""A release's region that was killed under load has every acknowledged write in every later version."""

import pytest

from keycluster import KeyClient, errors
from tests.support.stored.crashes import acknowledged_by
from tests.support.stored.features import MESSAGE, TIMEOUT_S
from tests.support.stored.stored_region import recordings, runnable

KILLED = recordings("killed-*")


@pytest.mark.parametrize(
    ("name", "started"), [*((name, ()) for name in KILLED), ("killed-lagging-0.2.0", ("b1", "c1"))], ids=str
)
async def test_every_surviving_node_has_every_acknowledged_write(name, started, tmp_path):
    """c1 lags. Data from before the previous release is served as soon as a majority has started."""
    with runnable(KILLED[name], tmp_path) as region:
        acknowledged = acknowledged_by(region)
        assert 0 < len(acknowledged.disabled) < len(acknowledged.ciphertexts)
        region.start(*started)
        await region.serve()
        for node in started or region.names:
            async with KeyClient(region.endpoints(node), timeout=TIMEOUT_S) as client:
                for key, blob in acknowledged.ciphertexts.items():
                    if key in acknowledged.disabled:
                        with pytest.raises(errors.DisabledException):
                            await client.decrypt(ciphertext_blob=blob)
                    else:
                        assert (await client.decrypt(ciphertext_blob=blob)).plaintext == MESSAGE
                await client.create_key()
