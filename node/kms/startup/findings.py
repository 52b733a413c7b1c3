"""The input and the results of the start-up checks."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from keycluster.node.common.settings.listeners import ListenerConfig, MetricsConfig
from keycluster.node.common.settings.seals import SealConfig
from keycluster.node.kms.config import NodeConfig


class CheckedConfig(Protocol):
    """The settings of either kind of node: `config check` runs the same checks for an HSM node."""

    @property
    def data(self) -> Path: ...
    @property
    def seal(self) -> SealConfig: ...
    @property
    def listeners(self) -> dict[str, ListenerConfig]: ...
    @property
    def metrics(self) -> MetricsConfig | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class NextStart[Config: CheckedConfig = CheckedConfig]:
    """The settings with which a node would start, and what the caller allows the checks to do."""

    config: Config
    config_file: Path
    variables: Mapping[str, str] | None = field(repr=False)
    """The node's whole environment. If it is unknown, this process's is used, whose credentials may be missing."""
    environment_file: Path | None = None
    """The file that the node reads itself."""
    service: str | None = None
    """The systemd unit that starts the node."""
    running: NodeConfig | None = None
    """The configuration in use, if the node checks itself. Its other actors watch its stores and its certificate."""
    writes_probe: bool = False
    """Whether s3:PutObject is tested even if that creates the small probe object that a node would create."""
    is_own_key: Callable[[str], bool | None] = field(default=lambda _: None)
    """Tells whether the KMS key that a store names is the region's, or returns None if that is unknown. Blocking."""


@dataclass(frozen=True, slots=True)
class Finding:
    """An error, a warning, or a check that was skipped."""

    text: str
    is_error: bool = True
    """True if the node won't start or won't work."""
    is_skipped: bool = False
    """True if `text` names a check that couldn't be made, and why."""
    is_risk: bool = False
    """True for a warning that the node may not come back by itself after a reboot. Others are only advice."""

    @property
    def kind(self) -> str:
        return "error" if self.is_error else "skipped" if self.is_skipped else "warning"


def warning(text: str) -> Finding:
    return Finding(text, is_error=False)


def risk(text: str) -> Finding:
    return Finding(text, is_error=False, is_risk=True)


def skipped(text: str) -> Finding:
    return Finding(text, is_error=False, is_skipped=True)
