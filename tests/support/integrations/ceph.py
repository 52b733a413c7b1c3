"""A Ceph cluster on loopback: one monitor, one OSD that stores in memory, and a gateway. `make ceph` unpacks them."""

import sysconfig
import uuid
from contextlib import ExitStack, contextmanager

from tests.support.integrations.servers import server
from tests.support.ports import free_port
from tests.support.programs import prefix_of

CONFIG = """[global]
fsid = {fsid}
mon_host = v2:127.0.0.1:{monitor_port}
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
ms_bind_msgr1 = false
ms_mon_client_mode = crc
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
run_dir = {directory}
admin_socket =
log_file =
mon_cluster_log_file = /dev/null
crash_dir = {directory}
mon_data = {directory}/mon
mon_data_avail_crit = 0
osd_data = {directory}/osd
osd_objectstore = memstore
osd_pool_default_size = 1
osd_pool_default_pg_num = 1
osd_pool_default_pgp_num = 1
osd_crush_chooseleaf_type = 0
osd_class_dir = {libraries}/rados-classes
plugin_dir = {libraries}/ceph
erasure_code_dir = {libraries}/ceph/erasure-code
rgw_data = {directory}
rgw_frontends = beast endpoint=127.0.0.1:{gateway_port}
rgw_crypt_require_ssl = false
rgw_thread_pool_size = 8
"""
PROFILE = {"aws_access_key_id": "app", "aws_secret_access_key": "only-for-this-test", "region": "us-east-1"}


class Ceph:
    """Creating it writes `ceph.conf`, to which a recipe may add."""

    def __init__(self, shell):
        self._shell, self._directory = shell, shell.directory / "ceph"
        self._monitor_port, self._gateway_port, self._fsid = free_port(), free_port(), uuid.uuid4()
        usr = prefix_of("ceph") / "usr"
        architecture = sysconfig.get_config_var("MULTIARCH")
        libraries = usr / "lib" / architecture
        self._variables = (
            f"export PATH={usr}/bin:$PATH "
            f"LD_LIBRARY_PATH={usr}/lib:{libraries}:{libraries}/ceph:{usr.parent}/lib/{architecture} "
            f"PYTHONPATH={usr}/lib/python3/dist-packages CEPH_CONF=$PWD/ceph.conf\n"
        )
        (self._directory / "osd").mkdir(parents=True)
        ports = {"monitor_port": self._monitor_port, "gateway_port": self._gateway_port}
        shell.save(
            {"ceph.conf": CONFIG.format(fsid=self._fsid, directory=self._directory, libraries=libraries, **ports)}
        )

    def run(self, script):
        return self._shell.run(self._variables + script)

    @contextmanager
    def running(self):
        """Starts the cluster, and gives the AWS CLI the profile `ceph`. Yields the gateway's URL."""
        with ExitStack() as stack:

            def start(command, port):
                stack.enter_context(server(self._shell, self._variables + command, command.split()[0], port))

            self.run(f"""
                monmaptool --create --fsid {self._fsid} --addv a [v2:127.0.0.1:{self._monitor_port}] ceph/monmap
                ceph-mon --mkfs --id a --monmap ceph/monmap
            """)
            start("ceph-mon -d --id a", self._monitor_port)
            self.run("timeout 60 ceph osd create; ceph-osd --id 0 --mkfs")
            start("ceph-osd -d --id 0", None)
            start("radosgw -d --name client.rgw", self._gateway_port)
            keys = f"--access-key {PROFILE['aws_access_key_id']} --secret {PROFILE['aws_secret_access_key']}"
            self.run(f"timeout 60 radosgw-admin user create --uid app --display-name app {keys}")
            settings = {**PROFILE, "endpoint_url": f"http://127.0.0.1:{self._gateway_port}"}
            lines = "".join(f"{name} = {value}\n" for name, value in settings.items())
            self._shell.save({"home/.aws/config": f"[profile ceph]\n{lines}"})
            yield settings["endpoint_url"]
