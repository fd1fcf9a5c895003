"""How the pytest plugin learns what a test does to a chain, whether a fixture or `connect` has opened it.

Every pytest run in the environment imports this module, so it imports nothing.
"""

from typing import Any


class ChainObserver:
    """Is told of a chain's events, possibly on another thread. `chain` is a `Chain`, and `report` a `Report`."""

    def on_used(self, chain: Any) -> None:
        """Note that a chain was opened, or that a fault was injected into it."""

    def on_call(self, chain: Any) -> None:
        """Note that a chain is about to be queried or changed."""

    def on_injected(self, chain: Any, fault: Any) -> None:
        """Note that a fault, given as its `FaultLifecycle`, is in effect."""

    def replace_schedule(self, schedule: Any) -> Any:
        """Return the `Schedule` that a chain is to play in place of this one."""
        return schedule

    def on_play(self, chain: Any, player: Any) -> None:
        """Note that a schedule, given as its `Player`, begins."""

    def on_actor(self, chain: Any) -> None:
        """Note that this process is connecting to the chain's Ray instance for an actor's handle."""

    def on_handle(self, handle: Any) -> None:
        """Note that an actor's handle was returned, which works only while that connection lasts."""

    def on_report(self, chain: Any, report: Any) -> None:
        """Note that a `checked` block has ended."""

    def on_warning(self, text: str) -> None:
        """Note that a fault was lifted before it could act, or was left out of a schedule."""

    def on_closing(self, chain: Any) -> None:
        """Note that a chain is about to be closed, after which its cluster and that cluster's files may be gone."""


OBSERVERS: list[ChainObserver] = []
"""The observers of each chain that is opened on a running cluster."""
