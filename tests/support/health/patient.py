"""A region of whole nodes in this process, and the operator who examines it with the real commands."""

import io
import json
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, redirect_stderr
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from keycluster.cli import main as cli_main
from keycluster.cli.region import node_reports
from keycluster.cluster.types import SECOND, WallTime
from keycluster.node.common.system.environment import RealClock
from keycluster.node.kms.config import load_config, write_config
from keycluster.node.kms.startup import program, self_test
from keycluster.node.kms.upkeep.consensus import disk_space
from keycluster.node.kms.upkeep.membership import version_raiser
from tests.support.node.kms.region_in_process import ACCESS_KEY, RegionInProcess, region_in_process
from tests.support.node.kms.serving.key_stores.registering import write_endpoints
from tests.support.ports import free_port

SEAL_SCRIPT = f"#!/bin/sh\necho {'0123456789abcdef' * 2}\n"


class WrongClock(RealClock):
    offset_s = 0

    def wall(self):
        return WallTime(super().wall() + self.offset_s * SECOND)


class Patient:
    def __init__(self, region: RegionInProcess, folder: Path, access_key=ACCESS_KEY) -> None:
        self.region, self.folder = region, folder
        self.endpoints = write_endpoints(folder, region, access_key)
        self.output = self.errors = ""

    async def run(self, line: str, *, status: int | None = 0) -> int:
        """Runs a command of the region, as `doctor` prints it or without `keycluster`."""
        words = [*shlex.split(line.removeprefix("keycluster ")), "--endpoints", str(self.endpoints)]
        printed, errors = _ThreadOutput(sys.stdout), io.StringIO()
        sys.stdout = printed
        try:
            with redirect_stderr(errors):
                found = await trio.to_thread.run_sync(partial(cli_main.main, words))
        finally:
            sys.stdout = printed.original
        self.output, self.errors = printed.text.getvalue(), errors.getvalue()
        assert status in (None, found), self.output + self.errors
        return found

    async def checks(self) -> dict[str, dict]:
        status = await self.run("doctor --json", status=None)
        report = json.loads(self.output)
        assert status == (0 if report["clean"] else 1)
        return {check["name"]: check for check in report["checks"]}

    async def finds(self, check: str, text: str) -> dict:
        """Waits for a finding of the check that has `text` in its problem, and returns it."""

        def matching(result):
            return [finding for finding in result["findings"] if text in finding["problem"]]

        [finding, *_] = matching(await self._until(check, matching))
        assert finding["remedy"]
        return finding

    async def advises(self, check: str, text: str) -> dict:
        result = await self._until(check, lambda result: text in str(result["advice"]))
        return next(advice for advice in result["advice"] if text in advice["problem"])

    async def passes(self, check: str) -> None:
        await self._until(check, lambda result: result["result"] == "ok")

    async def _until(self, check: str, holds) -> dict:
        deadline = trio.current_time() + 40
        while not holds(result := (await self.checks())[check]):
            assert trio.current_time() < deadline, str(result)
            await trio.sleep(0.2)
        return result

    async def restart(self, name: str, **changes) -> None:
        """Edits the node's configuration file, and restarts the node."""
        await self.region.stop(name)
        file = self.region.config_file(name)
        file.write_text(write_config(replace(load_config(file), **changes)))
        await self.region.start(name)


class _ThreadOutput:
    """Keeps a command's output apart from the nodes' log, which the main thread writes."""

    def __init__(self, original) -> None:
        self.original, self.text = original, io.StringIO()

    def __getattr__(self, name):
        return getattr(self.original if trio.lowlevel.in_trio_run() else self.text, name)


def on_own_host(config):
    """Gives n0 the address 127.0.0.1, n1 127.0.0.2, and so on."""
    address = f"127.0.0.{int(config.node[1:]) + 1}:{free_port()}"
    return replace(config, native=replace(config.native, listen=address, advertised=address))


@asynccontextmanager
async def _impatient() -> AsyncIterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(version_raiser, "LOOK_EVERY_S", 0.05)
        patch.setattr(self_test, "PAUSE_S", 0.01)
        patch.setattr(program, "LOAD_NODE", "pass")  # It would cost each node a second in each run of `doctor`.
        patch.setattr(disk_space, "MEASURE_EVERY_S", 0.1)
        patch.setattr(node_reports, "POLL_S", 0.02)
        yield


@asynccontextmanager
async def patient_region(
    folder: Path, *, azs: str = "a", adjust=lambda config: config, environments=None, **options
) -> AsyncIterator[Patient]:
    """Yields a region of the newest version with a voter for each letter of `azs`, named n0, n1, …"""
    async with region_in_process(folder, **options) as region, _impatient():
        region.has_config_files, region.environments = True, environments or {}
        region.adjust = lambda config: adjust(on_own_host(config))
        await region.found("n0", az=azs[0])
        for number, az in enumerate(azs[1:], start=1):
            await region.join(f"n{number}", az=az)
        await region.all_serve()
        yield Patient(region, folder)
