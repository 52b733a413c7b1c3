"""`keycluster hsm probe`: reports which required features a PKCS #11 module lacks."""

import argparse
import os
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.secret_input import read_secret
from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.hsm.token.interface import TokenError
from keycluster.node.hsm.token.pkcs11.messages import Open
from keycluster.node.hsm.token.pkcs11.probe import Feature, Need, Outcome, Report, probe
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, TokenSecrets, ask_once, make_token


def probe_module(options: argparse.Namespace, output: Output) -> int:
    """Tests a PKCS #11 module for the features that an HSM node needs, and prints the results.

    Returns exit status 0 only if every required feature was tested and works. Raises CommandFailed.
    """
    if (options.user_pin_file and not options.label) or (options.so_pin_file and not options.user_pin_file):
        raise CommandFailed("--so-pin-file needs --user-pin-file, which needs --label", status=2)
    if not options.module.is_file():
        raise CommandFailed(f"{options.module} is not a file")
    module = ModuleSettings(str(options.module.absolute()), options.label or "", dict(map(_variable, options.variable)))
    user_pin, officer_pin = (
        read_secret(file, "PIN").encode() if file else b"" for file in (options.user_pin_file, options.so_pin_file)
    )
    try:
        if options.label is None and "softhsm" in options.module.resolve().name:
            with TemporaryDirectory(prefix="keycluster-probe-") as directory:
                report = trio.run(_probe_softhsm, module, Path(directory))
        else:
            report = trio.run(_probe, module, user_pin, officer_pin)
    except TokenError as error:
        hint = "give the module's environment variables with --variable NAME=VALUE"
        raise CommandFailed(str(error), hint=hint if "C_Initialize" in str(error) else None) from None
    _print(report, output)
    return int(
        any(each.outcome is not Outcome.OK and each.feature.need is not Need.OPTIONAL for each in report.findings)
    )


def _variable(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise CommandFailed("--variable takes NAME=VALUE", status=2)
    return name, value


async def _probe_softhsm(module: ModuleSettings, directory: Path) -> Report:
    """Tests SoftHSM's features on a throwaway token in a temporary directory, so that no setup is needed."""
    module = replace(module, label="probe", variables={**module.variables, **softhsm.variables(directory)})
    secrets = TokenSecrets.derive(os.urandom(32))
    await make_token(module, secrets)
    # Opening a new token as the officer sets its user PIN.
    await ask_once(module, Open(module.path, module.label, secrets.user_pin, secrets.mark_key, secrets.officer_pin))
    return await _probe(module, secrets.user_pin, secrets.officer_pin)


async def _probe(module: ModuleSettings, user_pin: bytes, officer_pin: bytes) -> Report:
    return await probe(module, user_pin=user_pin, officer_pin=officer_pin, on_test=_show_progress)


def _show_progress(feature: Feature) -> None:
    if sys.stderr.isatty():
        print(f"testing: {feature.title}", file=sys.stderr)


def _print(report: Report, output: Output) -> None:
    outcomes = {need: _outcome(report, need) for need in Need}
    output.table(
        ["FEATURE", "NEEDED BY", "RESULT", "DETAIL"],
        [[each.feature.title, each.feature.need, each.outcome, each.detail] for each in report.findings],
        value={
            "Model": report.model,
            "Cluster": outcomes[Need.CLUSTER],
            "ApplicationKeys": outcomes[Need.APPLICATIONS],
            "Features": [
                {
                    "Name": each.feature.check,
                    "Description": each.feature.title,
                    "NeededBy": each.feature.need,
                    "Result": each.outcome,
                    "Detail": each.detail,
                }
                for each in report.findings
            ],
        },
    )
    if not output.json:
        print(f"\n{printable(report.model)}: {_summary(outcomes[Need.CLUSTER], outcomes[Need.APPLICATIONS])}")


def _outcome(report: Report, need: Need) -> Outcome:
    outcomes = {each.outcome for each in report.findings if each.feature.need in (need, Need.CLUSTER)}
    return next(outcome for outcome in (Outcome.MISSING, Outcome.UNTESTED, Outcome.OK) if outcome in outcomes)


def _summary(cluster: Outcome, applications: Outcome) -> str:
    if cluster is Outcome.MISSING:
        return "lacks features that every cluster needs"
    if cluster is Outcome.UNTESTED:
        return "not fully tested: name an initialised PKCS #11 token with --label, and give both its PINs"
    if applications is Outcome.MISSING:
        return "can hold a custom key store, but lacks features that application keys need"
    return "has all required features"
