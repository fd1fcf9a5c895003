"""When the op-node and rollup-boost are asked how they are.

A closed socket is a fact at once; questions are there for what is silent. A leader asks at op-conductor's interval. A
follower, which nobody waits for, asks as seldom as its silence limit allows.
"""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import QueryOpNodeAction, QueryRollupBoostAction, RecordHealthCheckAction
from flashblocks.conductor.health import Health

TICK_S: Final = 0.05
"""How often the shell says that time has passed."""
FOLLOWER_TICK_S: Final = 0.1
"""… on a follower, which hears of every flashblock besides."""
FOLLOWER_POLLS_PER_TIMEOUT: Final = 2
"""A follower asks its op-node so often within the silence that it allows, however short the check interval is."""
IDLE_FRACTION_BEFORE_POLL: Final = 0.6
"""rollup-boost answers what it is told with its health. It is asked only when it was quiet for this share of the
silence that is allowed, so that the answer still comes in time."""


class HealthPoller:
    """One is open at a time to each. `interval_s`: between two of a leader's; `silence_s_max`: what is allowed."""

    def __init__(self, context: StepContext, interval_s: float, silence_s_max: float) -> None:
        self._context = context
        self._interval_s, self._silence_s_max = interval_s, silence_s_max
        self._op_node_due_at = self._rollup_boost_due_at = float("-inf")
        self.pending_op_node_query: QueryOpNodeAction | None = None
        self.pending_rollup_boost_query: QueryRollupBoostAction | None = None
        """The open ones."""

    def on_op_node_connected(self) -> None:
        """It is there again: ask now."""
        self._op_node_due_at = float("-inf")

    def on_op_node_status(self, request: QueryOpNodeAction) -> None:
        """It answered, or did not in time."""
        if request is self.pending_op_node_query:
            self.pending_op_node_query = None

    def on_rollup_boost_health(self, request: QueryRollupBoostAction | None) -> None:
        """It answered, or spoke by itself (None)."""
        if request is not None:
            self.pending_rollup_boost_query = None
        else:
            self._rollup_boost_due_at = self._context.now + IDLE_FRACTION_BEFORE_POLL * self._silence_s_max

    def poll_op_node(self, health: Health, operation_count: int, *, is_up: bool, is_follower: bool) -> None:
        """Say how the group is, and ask, when it is time; `actions` tells answers of before an action apart."""
        context = self._context
        if context.now < self._op_node_due_at:
            return
        follower_interval_s = self._silence_s_max / FOLLOWER_POLLS_PER_TIMEOUT if is_follower else 0.0
        self._op_node_due_at = self._next_due_at(max(self._interval_s, follower_interval_s))
        context.actions.append(RecordHealthCheckAction(health))
        if is_up and self.pending_op_node_query is None:
            self.pending_op_node_query = QueryOpNodeAction(operation_count)
            context.actions.append(self.pending_op_node_query)

    def poll_rollup_boost(self) -> None:
        """Ask when it is time."""
        if self.pending_rollup_boost_query is None and self._context.now >= self._rollup_boost_due_at:
            self._rollup_boost_due_at = self._next_due_at(self._interval_s)
            self.pending_rollup_boost_query = QueryRollupBoostAction()
            self._context.actions.append(self.pending_rollup_boost_query)

    def _next_due_at(self, interval_s: float) -> float:
        return self._context.now + interval_s - TICK_S / 2  # at the tick nearest to it
