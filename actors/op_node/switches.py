"""The op-node's operator switches."""

from typing import Literal

from flashblocks.actors.component.switches import Switches


class OpNodeSwitches(Switches, frozen=True):
    """The switches that survive a restart.

    The leader override is not among them: a restart is the only way to end it, and an op-node that came back inserting
    blocks without a quorum could fork the chain.
    """

    sequencer: Literal["stopped", "started"] | None = None
    """An operator's last stop or start, which overrides `--sequencer-stopped`.

    With a conductor only a stop is kept, because the group may have lost leadership during the restart. It lasts until
    the sequencer is started or the conductor is resumed.
    """
    recover_mode: bool = False
    max_safe_lag: int = 0
    log_level: Literal["debug", "info", "warning", "error"] | None = None
    """Set only while it differs from `--log-level`, which it overrides."""
