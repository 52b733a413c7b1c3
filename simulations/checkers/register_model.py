"""The sequential model of the register that the core simulator's clients use."""

from keycluster.simulations.checkers.history import Call, OutcomeKind


class RegisterModel:
    """A register whose initial value is None.

    `Write` sets `Value`. `CompareAndSet` sets `Value`, and is rejected unless the register holds `Expected`. `Read`
    returns `Value`.
    """

    initial: tuple[object] = (None,)

    def step(self, state: tuple[object], call: Call) -> tuple[object] | None:
        """See `linearizability.Model`. States are wrapped in tuples, since None is a valid register value."""
        match call.operation:
            case "Write":
                return None if call.kind is OutcomeKind.REFUSED else (call.arguments["Value"],)
            case "CompareAndSet":
                fits = state == (call.arguments["Expected"],)
                if call.kind is OutcomeKind.REFUSED or (call.kind is OutcomeKind.UNKNOWN and not fits):
                    return None if fits else state
                return (call.arguments["Value"],) if fits else None
            case _:
                return state if not call.is_ok or state == (call.value["Value"],) else None

    def is_read(self, call: Call) -> bool:
        """See `linearizability.Model`."""
        return call.operation == "Read"
