"""The error that this package reports to the operator."""


class SetupError(Exception):
    """The plugin or the pod can't start."""

    def __init__(self, message: str, *, hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
