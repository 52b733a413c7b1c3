"""The command line: `keycluster …` and `python -m keycluster …`.

Ctrl-C prints no traceback from the first line of `main` on. So this module and the package import only what the
interpreter has loaded already.
"""

import _signal  # type: ignore[import-not-found]  # `signal` takes milliseconds to load.
import sys
lazy import gc
lazy import os

lazy from keycluster.cli.common.collector import collector_paused


def main() -> int:
    """Runs one command and returns its exit status."""
    if _signal.getsignal(_signal.SIGINT) is not _signal.default_int_handler:  # Ignored, as in a background job.
        return _run(catch_interrupts=False)
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    sys.unraisablehook = _report_unraisable
    try:
        try:
            return _run(catch_interrupts=True)
        finally:
            _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    except BaseException as error:  # It came while an error was being reported, or a library wrapped it.
        if _is_interrupt(error):
            _exit_interrupted()
        raise


def _run(*, catch_interrupts: bool) -> int:
    if sys.flags.ignore_environment:  # As in the tree. Child processes would obey a variable such as PYTHONINSPECT.
        for name in [name for name in os.environ if name.startswith("PYTHON")]:
            del os.environ[name]
    noun = next((word for word in sys.argv[1:] if word != "--json"), "")
    if noun in ("node", "hsm") and _may_serve():  # A server starts without loading the command line.
        from keycluster.node.main import parse_server_command, run_server  # noqa: PLC0415

        if (options := parse_server_command(sys.argv[1:])) is not None:
            return run_server(options, catch_interrupts=catch_interrupts)
    with collector_paused():
        from keycluster.cli.main import main as run  # noqa: PLC0415

    status = run(catch_interrupts=catch_interrupts)
    gc.freeze()  # Otherwise the interpreter's exit scans the remaining objects several times.
    return status


def _may_serve() -> bool:
    from keycluster.node.common.system.operating_system import IS_LINUX  # noqa: PLC0415

    return IS_LINUX or "--parent" in sys.argv  # On macOS, only as a child of `dev`.


def _is_interrupt(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup) and any(map(_is_interrupt, error.exceptions)):
        return True
    return error is not None and (
        isinstance(error, KeyboardInterrupt) or _is_interrupt(error.__cause__ or error.__context__)
    )


def _report_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
    """Python would print a Ctrl-C that hits a finalizer or a weakref callback, and then ignore it."""
    if _is_interrupt(unraisable.exc_value):
        _exit_interrupted()
    sys.__unraisablehook__(unraisable)


def _exit_interrupted() -> None:
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    _signal.raise_signal(_signal.SIGINT)


if __name__ == "__main__":
    sys.exit(main())
