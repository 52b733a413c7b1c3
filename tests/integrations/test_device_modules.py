"""The modules that docs/hsm/hardware.md lists as run, besides SoftHSM2."""

import pytest

from tests.support.integrations.device_modules import nss_device, tpm_device
from tests.support.region.device_site import check_device_end_to_end


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("new_device", "has_gcm"), [(tpm_device, False), (nss_device, True)])
def test_a_module_seals_nodes_and_encrypts_for_boto3(tmp_path, new_device, has_gcm):
    with new_device(tmp_path / "device", "seal", "data") as device:
        check_device_end_to_end(tmp_path, device, has_gcm=has_gcm)
