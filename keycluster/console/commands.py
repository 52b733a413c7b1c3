"""Builds CLI commands whose arguments come from users."""

from keycluster.console.formatting import cli


def command(name: str, /, *arguments: object, **options: object) -> str:
    """Like `cli`, for a command such as `key tag`. Arguments that look like options are put after `--`."""
    if not any(str(argument).startswith("-") for argument in arguments):
        return cli(*name.split(), *arguments, **options)
    return f"{cli(*name.split(), **options)} --{cli(*arguments).removeprefix(cli())}"
