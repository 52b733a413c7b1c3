"""Builds `keycluster` commands for people to paste into a shell. Their arguments may come from anybody."""

import shlex


def cli(*arguments: object, **options: object) -> str:
    """Builds a `keycluster` command that is safe to paste into a shell: `cli("key", "create", description=text)`.

    An option is left out if it is None, False or empty, is a flag if it is True, and is repeated for a list.
    """
    words = ["keycluster", *(_shell_word(str(argument)) for argument in arguments)]
    for name, given in options.items():
        flag = "--" + name.rstrip("_").replace("_", "-")
        for value in given if isinstance(given, list | tuple) else [given]:
            if value is True:
                words.append(flag)
            elif value is not None and value is not False and value != "":
                separator = "=" if str(value).startswith("-") else " "  # Or it would be read as another option.
                words.append(f"{flag}{separator}{_shell_word(str(value))}")
    return " ".join(words)


def _shell_word(text: str) -> str:
    """Quotes a word. Control characters are escaped, because a terminal acts on them when they are pasted."""
    if text.isprintable():
        return shlex.quote(text)
    escaped = (
        char if char.isprintable() and char not in "'\\!" else "".join(f"\\x{byte:02x}" for byte in char.encode())
        for char in text
    )
    return f"$'{''.join(escaped)}'"


def command(name: str, /, *arguments: object, **options: object) -> str:
    """Like `cli`, for a command such as `key tag`. Arguments that look like options are put after `--`."""
    if not any(str(argument).startswith("-") for argument in arguments):
        return cli(*name.split(), *arguments, **options)
    return f"{cli(*name.split(), **options)} --{cli(*arguments).removeprefix(cli())}"


def command_in(region: str, command: str) -> str:
    """Adds `--region` to a `keycluster` command, unless it already begins with one."""
    program, _, rest = command.partition(" ")
    return command if program != "keycluster" or rest.startswith("--region ") else f"{program} --region {region} {rest}"
