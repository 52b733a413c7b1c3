"""Asks for missing settings on a terminal, and reports progress. Both use standard error."""

import getpass
import sys
from collections.abc import Callable

from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.text_files import input_lines
from keycluster.node.common.settings.toml_file import ConfigError


class Dialogue:
    def __init__(self, output: Output) -> None:
        self._is_quiet = output.json
        self.can_ask = not output.json and sys.stdin is not None and sys.stdin.isatty()
        self.warnings: list[str] = []

    def ask(
        self, question: str, *, option: str, default: str | None = None, check: Callable[[str], object] = str
    ) -> str:
        """Asks until `check` accepts the answer. Without a terminal, returns `default` or names the missing option.

        `check` raises ValueError or `ConfigError`. It isn't called for an empty default.
        """
        if not self.can_ask:
            if default is None:
                raise CommandFailed(f"{option} is needed", hint="on a terminal, `setup` asks for it", status=2)
            return default
        while True:
            print(f"{question}{f' [{default}]' if default else ''}: ", end="", file=sys.stderr, flush=True)
            line = next(input_lines(), None)
            if line is None:
                raise CommandFailed("the input ended before the last question")
            answer = line.strip() or default
            try:
                if answer:
                    check(answer)
            except (ValueError, ConfigError) as error:
                print(f"  {printable(str(error))}", file=sys.stderr)
                continue
            if answer is not None:
                return answer

    def ask_secret(self, question: str) -> str:
        try:
            return getpass.getpass(f"{question}: ").strip()
        except EOFError:
            raise CommandFailed("the input ended before the last question") from None

    def tell(self, text: str) -> None:
        if not self._is_quiet:
            print(printable(text), file=sys.stderr, flush=True)

    def warn(self, text: str) -> None:
        self.warnings.append(text)
        self.tell(f"warning: {text}")
