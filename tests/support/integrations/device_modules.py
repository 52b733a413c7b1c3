"""Devices other than SoftHSM2. Each context manager yields the `DeviceConfig` of a new device with these keys."""

import os
import subprocess
import sysconfig
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.integrations.seal_devices import software_tpm
from tests.support.node.hsm.token.devices import OFFICER_PIN, PIN, TOKEN, device_config, put_keys
from tests.support.processes import ServerProcess
from tests.support.programs import program
from tests.support.waiting import wait_for

TPM_MODULE = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH"), "libtpm2_pkcs11.so.1")


@contextmanager
def nss_device(folder: Path, *labels: str):
    folder.mkdir()
    module = folder / "nss_module.so"
    source = Path(__file__).with_name("nss_module.c")
    subprocess.run(["cc", "-std=c23", "-shared", "-fPIC", "-o", module, source], check=True)
    config = device_config(folder, module, {"NSS_PARAMETERS": f"configDir='sql:{folder}' dbTokenDescription={TOKEN}"})
    subprocess.run([program("certutil"), "-N", "-d", f"sql:{folder}", "-f", config.pin_file], check=True)
    put_keys(config, *labels)
    yield config


@contextmanager
def tpm_device(folder: Path, *labels: str):
    """tpm2-pkcs11 on swtpm. tpm2-abrmd, on a private bus, stands in for the kernel's resource manager."""
    folder.mkdir()
    variables = {
        "DBUS_SESSION_BUS_ADDRESS": f"unix:path={folder}/bus",
        "TPM2_PKCS11_STORE": str(folder),
        "TSS2_FAPICONF": str(folder / "absent"),  # Otherwise the module's second backend searches for the host's TPM.
        "TSS2_LOG": "all+none",
        "TPM2_PKCS11_LOG_LEVEL": "0",
    } | dict.fromkeys(("TPM2_PKCS11_TCTI", "TPM2TOOLS_TCTI"), "tabrmd:bus_type=session")
    environment = os.environ | variables

    def start(name, *words):
        stack.enter_context(ServerProcess(*words, program=[program(name)], log=folder / f"{name}.log", env=environment))

    def run(name, *words, check=True):
        return subprocess.run([program(name), *words], env=environment, check=check, timeout=120).returncode

    with ExitStack() as stack:
        tpm = software_tpm(folder / "tpm")
        stack.callback(tpm.stop)
        tpm.start()
        start("dbus-daemon", "--session", f"--address={variables['DBUS_SESSION_BUS_ADDRESS']}")
        wait_for((folder / "bus").exists)
        start("tpm2-abrmd", "--session", "--allow-root", f"--tcti=swtpm:host=127.0.0.1,port={tpm.port}")
        wait_for(lambda: run("tpm2_getrandom", "--hex", "1", check=False) == 0)
        user = (f"--label={TOKEN}", f"--userpin={PIN}")
        run("tpm2_ptool", "init")
        run("tpm2_ptool", "addtoken", "--pid=1", f"--sopin={OFFICER_PIN}", *user)
        for label in labels:
            run("tpm2_ptool", "addkey", "--algorithm=aes256", f"--key-label={label}", *user)
        yield device_config(folder, TPM_MODULE, variables)
