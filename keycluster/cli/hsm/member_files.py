"""Generates a new HSM node's files from the options of `hsm init` and `hsm join`.

These are its configuration, its environment file, and the files for its seal.
"""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.bucket_options import collect_variables, environment_text
from keycluster.cli.common.environment_file import read_environment_file
from keycluster.cli.common.installation import HSM_CONFIG, HSM_DATA
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.questions import Dialogue
from keycluster.cli.common.seal_options import Seals, read_seals
from keycluster.cli.common.secret_places import check_new_node
from keycluster.node.common.settings.addresses import join_address, split_address
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import real_environment
from keycluster.node.common.system.variables import FILE_NAME
from keycluster.node.hsm.config import HsmConfig, hsm_config_of, write_hsm_config

REQUIRED: Final = ("node", "az", "address", "seal")
OPTIONAL: Final = ("kmip_address", "s3_url", "env_file")
_HEAD: Final = "# A Keycluster HSM node. All settings: docs/reference/configuration.md\n\n"


def generate_files(options: argparse.Namespace, output: Output) -> None:
    """Writes a new HSM node's configuration and supporting files, if the command's options describe a node.

    Idempotent. Raises CommandFailed or OSError.
    """
    if all(getattr(options, name, None) is None for name in (*REQUIRED, *OPTIONAL)):
        return
    if missing := [f"--{name}" for name in REQUIRED if getattr(options, name) is None]:
        raise CommandFailed(f"to generate {options.config}, also give {', '.join(missing)}", status=2)
    path, environment, dialogue = options.config.absolute(), real_environment(), Dialogue(output)
    try:
        seals = read_seals(options.seal)
        config = _config(options, path, seals)
        text = (_HEAD + write_hsm_config(config)).encode()
    except (ValueError, ConfigError) as error:
        raise CommandFailed(str(error), status=2) from None
    if not path.parent.is_dir():
        raise CommandFailed(f"--config: there is no directory {path.parent}")
    if environment.disk.read(path) not in (None, text):
        hint = "edit it, and leave out the options that generate it"
        raise CommandFailed(f"{options.config} exists, with other settings than these options", hint=hint)
    check_new_node(config)  # Now, or the refused configuration would block the corrected command.
    files = {
        server.file_name: server.new_secret(environment.entropy)
        for server in seals.tang_servers.values()
        if not path.with_name(server.file_name).exists()  # It may be the only way to open the node.
    }
    if options.s3_url or options.env_file:
        file = path.with_name(FILE_NAME)
        stored = read_environment_file(file) if file.exists() else {}
        variables = collect_variables(stored, options, dialogue, region={}, alternative="")
        files[FILE_NAME] = environment_text(variables, head="# The HSM node's environment. It has secrets.\n").encode()
    for name, content in {**files, path.name: text}.items():
        environment.disk.replace(path.with_name(name), content)
        dialogue.tell(f"wrote {path.with_name(name)}")


def _config(options: argparse.Namespace, path: Path, seals: Seals) -> HsmConfig:
    if seals.has_pipe:  # Enrolment would wait at the pipe, with no prompt.
        raise ValueError("--seal: begin with another kind, and add a passphrase with `keycluster seal change`")
    table = {
        "node": options.node,
        "az": options.az,
        "data": str(HSM_DATA) if path == HSM_CONFIG else f"{options.node}-data",
        "seal": seals.tables,
        "token": {"kind": "software"},
        "link": _listener(options.address),
    }
    if options.kmip_address is not None:
        table["kmip"] = _listener(options.kmip_address)
    return hsm_config_of(table, folder=path.parent)


def _listener(address: str) -> dict[str, str]:
    """Returns the settings of a listener that is advertised at `address`.

    The listener binds to all interfaces, because `address` may belong to a gateway and not to this machine. The
    exception is a loopback address, which is bound directly.
    """
    host, port = split_address(address)
    if host not in ("localhost", "::1") and not host.startswith("127."):
        host = "::" if ":" in host else "0.0.0.0"  # noqa: S104
    return {"listen": join_address(host, port), "advertised": address}
