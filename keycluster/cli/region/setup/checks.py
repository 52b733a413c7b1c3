"""Tests a plan before any of it is written. It adds to the start-up checks those that only a new node needs.

If a test fails, `setup` has left only a probe object in the bucket, and the node's user with its empty directories.
"""

import ipaddress
import os
import re
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.common.installation import HOMES, SYSTEM_PATH, is_hidden_from_services
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.questions import Dialogue
from keycluster.cli.common.seal_check import check_with_seals
from keycluster.cli.common.seal_options import PIPE_NAME
from keycluster.cli.region.setup.certificates import is_valid_for
from keycluster.cli.region.setup.plan import Goal, Plan
from keycluster.cluster.environment import Bucket, Environment, ObjectStoreFailed
from keycluster.cluster.schema.region.public_address import host_and_port
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.settings.seals import CREDENTIALS_VARIABLE, SealConfig, SealKind, reads_credential
from keycluster.node.common.system.environment import open_bucket
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup.findings import Finding, NextStart, warning
from keycluster.node.kms.startup.stores import REQUEST_S_MAX
from keycluster.node.kms.upkeep.archive.names import REGION_DIRECTORY
from keycluster.node.kms.upkeep.membership.joining import JoinFailed, preview_region

CONNECT_S_MAX: Final = 5.0
LOOKUP_S_MAX: Final = 30.0
_ABSOLUTE_PATH: Final = re.compile(r"""(?<![^\s"'=<>])/[^\s"';|&<>)]+""")
_SECRET_NAME: Final = re.compile(r"(?:.*_)?(?:TOKEN|SECRET|SECRET_ID|PASSWORD|PASSPHRASE|PIN)", re.IGNORECASE)


def check_plan(
    plan: Plan, config_file: Path, dialogue: Dialogue, environment: Environment, *, has_service: bool
) -> dict[str, bytes]:
    """Returns the seals' files, tested, for the configuration's directory. Raises CommandFailed with all errors.

    Call it as the node's user.
    """
    findings, files = [*trio.run(_check_reachability, plan)], {}
    if has_service:
        findings += [*_check_python(), *_check_sandbox(plan)]
    findings += _check_seal_settings(plan)
    try:
        for server in plan.seals.tang_servers.values():
            # An existing file may be the only way to open other data.
            kept = environment.disk.read(config_file.with_name(server.file_name))
            files[server.file_name] = kept or server.new_secret(environment.entropy)
    except CommandFailed as failure:
        raise CommandFailed(f"{failure.message}; nothing was changed", hint=failure.hint) from None
    with tempfile.TemporaryDirectory() as staging:
        config = _staged(plan, files, Path(staging))
        if plan.goal is Goal.RESTORE:  # These mustn't hold up the keys. `store_problems` warns of them later.
            balancing = replace(config.balancing, certificate=None)
            config = replace(config, archive=None, audit=replace(config.audit, objects=None), balancing=balancing)
        start = NextStart(
            config=config,
            config_file=config_file,
            variables=plan.variables,
            writes_probe=True,
            is_own_key=partial(_is_own_key, plan, environment),
        )
        findings += check_with_seals(start)
    if plan.goal is Goal.CREATE and not any(finding.is_error for finding in findings):
        findings += [*_check_name_is_new(plan), *_check_certificate(plan)]
    for finding in findings:
        if not finding.is_error and not finding.is_skipped and "was interrupted" not in finding.text:
            dialogue.warn(finding.text)
    if errors := [finding.text for finding in findings if finding.is_error]:
        raise CommandFailed("; ".join([*errors, "nothing was changed"]))
    return files


def _is_own_key(plan: Plan, environment: Environment, key: str) -> bool | None:
    if plan.token is None:
        return False if plan.goal is Goal.CREATE else None  # A new region has no keys yet.
    with suppress(JoinFailed):  # An interrupted join has used the token.
        preview = trio.run(partial(preview_region, plan.token, node=plan.config.node, key=key, environment=environment))
        return preview.has_key
    return None


def _staged(plan: Plan, files: dict[str, bytes], staging: Path) -> NodeConfig:
    """Returns the configuration with the seals' new files in a temporary directory."""
    for name, content in files.items():
        (staging / name).write_bytes(content)
    os.mkfifo(staging / PIPE_NAME)

    def staged(seal: SealConfig) -> SealConfig:
        if seal.kind is SealKind.PASSPHRASE and plan.seals.has_pipe:
            return replace(seal, path=staging / PIPE_NAME)
        return replace(seal, directory=staging) if seal.name in plan.seals.tang_servers else seal

    return replace(plan.config, seal=SealConfig.of([staged(seal) for seal in plan.config.seal.each]))


def _check_python() -> Iterator[Finding]:
    """The unit runs this installation, but tools such as pyenv and uv keep their Pythons in a home directory."""
    if hidden := next(filter(is_hidden_from_services, (sys.prefix, sys.base_prefix, sys.executable)), None):
        yield Finding(
            f"{hidden}: the service can't see home directories or temporary ones: use the tarball or the Debian "
            "package, or install Keycluster and its Python below /usr or /opt"
        )


def _check_sandbox(plan: Plan) -> Iterator[Finding]:
    """Finds files that this process can read but the service can't."""
    config, certificate = plan.config, plan.config.balancing.certificate
    paths = [config.data, config.audit.objects, plan.variables.get("AWS_CA_BUNDLE")]
    paths += [path for seal in config.seal.each for path in (seal.path, seal.pin_file, seal.endpoints, seal.module)]
    for seal in config.seal.each:
        if seal.kind is SealKind.COMMAND:
            paths += _paths_in(seal.command)
            if "/" not in (program := seal.command[0]):
                found = shutil.which(program, path=(plan.variables | dict(seal.variables)).get("PATH", SYSTEM_PATH))
                paths.append(found)
                if found is None:
                    yield Finding(f"seal {seal.name}: {program} isn't in the service's PATH")
    paths += [] if certificate is None else [certificate.certificate, certificate.private_key]
    for path in paths:
        if isinstance(path, Path | str) and is_hidden_from_services(path):
            yield Finding(f"{path}: the service can't see home directories or temporary ones")


def _paths_in(command: tuple[str, ...]) -> Iterator[Path]:
    """Yields the files that a command or its shell script names, except temporary ones that it may create itself."""
    for path in map(Path, _ABSOLUTE_PATH.findall(" ".join(command))):
        if os.path.isfile(path) or any(map(path.is_relative_to, HOMES)):
            yield path


def _check_seal_settings(plan: Plan) -> Iterator[Finding]:
    for seal in plan.config.seal.each:
        if reads_credential(seal) and CREDENTIALS_VARIABLE not in os.environ and plan.goal is not Goal.PREPARE:
            yield Finding(
                f"seal {seal.name}: a systemd credential exists only inside a service: give --prepare, and then run "
                "`region init` or `node join` under systemd-run"
            )
        for name, _ in seal.variables:
            if _SECRET_NAME.fullmatch(name):
                yield warning(f"seal {seal.name}: {name} looks like a secret, and the configuration stores it in clear")


async def _check_reachability(plan: Plan) -> list[Finding]:
    host, port = split_address(plan.config.peer.advertised)
    own, same = await _addresses_of(host), set[str]()
    findings = _check_own_host(host, own)
    failures: dict[str, str] = {}

    async def connect(address: str) -> None:
        failures[address] = f"no response within {CONNECT_S_MAX:.0f} s"
        with trio.move_on_after(CONNECT_S_MAX):
            try:
                await (await trio.open_tcp_stream(*split_address(address))).aclose()
                del failures[address]
            except (OSError, ValueError) as error:
                failures[address] = getattr(error.__cause__ or error, "strerror", None) or "no connection"

    async def compare(address: str) -> None:
        other_host, other_port = split_address(address)
        if other_port == port and own & await _addresses_of(other_host):
            same.add(address)

    async with trio.open_nursery() as nursery:
        for address in plan.peer_addresses:
            nursery.start_soon(connect, address)
            nursery.start_soon(compare, address)
    # A machine that replaces a dead member may have its address.
    for address in sorted(same - failures.keys() if any(map(_is_local, own)) else same):
        findings.append(Finding(f"--host {host} is the node at {address}: give this machine's own name or address"))
    is_cut_off = len(failures) == len(plan.peer_addresses)
    texts = (f"the node at {address} is unreachable from here ({why})" for address, why in sorted(failures.items()))
    return findings + [Finding(text, is_error=is_cut_off) for text in texts]


async def _addresses_of(host: str) -> set[str]:
    with trio.move_on_after(LOOKUP_S_MAX), suppress(OSError, UnicodeError):
        return {str(found[4][0]) for found in await trio.socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)}
    return set()


def _is_local(address: str) -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.bind((address, 0))
        return True
    return False


def _check_own_host(host: str, addresses: set[str]) -> list[Finding]:
    if not addresses:
        return [Finding(f"the host name {host} doesn't resolve: give --host a name or address that others reach")]
    if all(ipaddress.ip_address(address).is_loopback for address in addresses) and "." not in host:
        return [warning(f"{host} resolves only to loopback here: other machines must be able to resolve it too")]
    if any(map(_is_local, addresses)):
        return []
    return [warning(f"{host} is {min(addresses)}, which this machine doesn't have: that works only behind NAT")]


def _check_certificate(plan: Plan) -> Iterator[Finding]:
    paths = plan.config.balancing.certificate
    if paths is None or plan.public_address is None:
        return
    host, _ = host_and_port(plan.public_address)
    if not is_valid_for(read_text(read_file(paths.certificate), lenient=True).encode(), host):
        only = "that works only if the load balancer presents a certificate of its own"
        yield warning(f"{paths.certificate} isn't valid for {host}: {only}")


def _check_name_is_new(plan: Plan) -> Iterator[Finding]:
    """Keeps a provisioning tool that rebuilds the first machine from founding its region a second time."""
    archive, region = plan.config.archive, plan.config.region
    if archive is None or not isinstance(archive.objects, Bucket):
        return
    try:
        directories = trio.run(open_bucket(archive.objects, plan.variables, request_s_max=REQUEST_S_MAX).folders, "")
    except ObjectStoreFailed as error:
        yield Finding(f"archive.objects: {archive.objects}: {error}")
        return
    if region in (found[1] for name in directories if (found := REGION_DIRECTORY.fullmatch(name.rstrip("/")))):
        yield Finding(
            f"{archive.objects} has the archive of an existing region {region}: join it with --join, restore it with "
            "--restore, or choose another name or bucket"
        )
