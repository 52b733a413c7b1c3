"""The line that is printed for each planted bug."""

from keycluster.simulations.planted.hunt import HuntResult


def as_text(found: HuntResult) -> str:
    """The bug's name, its simulator, the seeds and seconds that it took, and the checker that found it."""
    bug = found.bug
    seeds = str(found.seeds) if found.seed is not None else f"not in {found.seeds}"
    line = f"{bug.name:36} {bug.simulator.value:7} {seeds:>12} seeds {found.wall_s:>6.0f} s  {found.checker or '-'}"
    return line if found.seed is None or found.as_expected else f"{line}, not {' or '.join(bug.checkers)}"
