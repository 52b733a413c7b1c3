"""SoftHSM2 as the device of real members. `integrations/test_device_modules.py` has the other modules."""

from tests.support.node.hsm.token.devices import softhsm_device
from tests.support.region.device_site import check_device_end_to_end


def test_softhsm_seals_nodes_and_encrypts_for_boto3(tmp_path):
    check_device_end_to_end(tmp_path, softhsm_device(tmp_path / "device", "seal", "data"), has_gcm=True)
