"""The commands in the guides of docs/hsm/ print the output that the guides show."""

import io
import re
import shlex
import subprocess
from contextlib import redirect_stdout
from functools import partial

import pytest
from structlog.testing import capture_logs

from keycluster.cli.main import main
from tests.support.examples.transcripts import follow_guide
from tests.support.node.hsm.custody import require_two_of_three
from tests.support.node.hsm.desk import PASSPHRASE, Desk
from tests.support.node.hsm.kmip.kmip_cluster import in_thread, kmip_cluster
from tests.support.shown_output import PASSWORD

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]
READERS_CA = """
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -subj /CN=ca -out ca.pem
openssl x509 -req -in tls.csr -CA ca.pem -CAkey ca.key -set_serial 1 -out tls.pem
"""


async def test_the_guides_show_real_output(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("keycluster.cli.hsm.hsm_commands.hardened", lambda: None)
    monkeypatch.chdir(tmp_path)
    password = ""

    def run(command, _place):
        nonlocal password
        typed = PASSPHRASE if "--tenant" in command else password
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(typed.encode())))
        words = shlex.split(command.replace("hsm-a.example.com:5696", f"127.0.0.1:{cluster.port(0)}"))
        with capture_logs(), redirect_stdout(io.StringIO()) as printed:
            assert main(words[1:]) == 0, (command, printed.getvalue(), capsys.readouterr().err)
        if "user create" in command:
            password = re.search(PASSWORD, printed.getvalue())[0]
        if "key csr" in command:
            subprocess.run(["sh", "-ec", READERS_CA], check=True, capture_output=True)
        return printed.getvalue()

    async with kmip_cluster(tmp_path, azs="abc") as cluster:
        Desk(cluster, tmp_path, capsys)  # Writes the tenant directory.
        follow_cluster_guide = partial(follow_guide, "hsm/cluster.md", run)
        await in_thread(partial(follow_cluster_guide, steps=1))
        for page in ("applications", "kmip"):
            await in_thread(follow_guide, f"hsm/{page}.md", run)
        await in_thread(partial(follow_cluster_guide, steps=2, skip=1))
        await require_two_of_three(cluster.hsm)
        await in_thread(partial(follow_cluster_guide, steps=3, skip=2))  # The next one waits for approvals.
