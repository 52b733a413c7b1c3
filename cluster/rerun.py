"""Lets a request's handler, which never waits, ask the dispatcher to wait for it."""


class RerunHandler(Exception):
    """The base of the exceptions that mean "run the handler again later". Each says what to do before that."""
