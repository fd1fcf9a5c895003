"""Scheduling of health queries to the op-node and rollup-boost.

A closed socket is reported immediately; polling only detects components that hang. A leader polls at op-conductor's
interval. A follower, which is not on the critical path, polls as rarely as its response timeout allows.
"""

from typing import Final

from flashblocks.conductor.actions import QueryOpNodeAction, QueryRollupBoostAction, RecordHealthCheckAction
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.health import Health

TICK_S: Final = 0.05
"""Tick interval while a control operation is needed or in progress."""
STEADY_TICK_S: Final = 0.25
"""Longest time without a tick or another event otherwise. A commit every 200 ms makes these ticks unnecessary."""
TICK_DELAY_S: Final = TICK_S / 2
"""How long after a deadline its tick comes, unless another event comes first."""
FOLLOWER_POLL_DELAY_S: Final = 0.075
"""Further delay of the tick for a follower's op-node poll, so that the poll shares the wake-up of a commit."""
FOLLOWER_POLLS_PER_TIMEOUT: Final = 2
"""How many times a follower polls its op-node per response timeout, however short the check interval is."""
IDLE_FRACTION_BEFORE_POLL: Final = 0.6
"""Fraction of the response timeout for which rollup-boost must be idle before it is polled.

Rollup-boost replies to the conductor's frames with its health, so polling is rarely needed. The rest of the timeout
leaves time for the response.
"""


class HealthPoller:
    """Poll the op-node and rollup-boost, with at most one query in flight to each.

    Args:
        interval_s: The time between a leader's queries.
        silence_s_max: The response timeout after which a component counts as down.
    """

    def __init__(self, context: StepContext, interval_s: float, silence_s_max: float) -> None:
        self._context = context
        self._interval_s = interval_s
        self._silence_s_max = silence_s_max
        self._op_node_due_at = self._rollup_boost_due_at = float("-inf")
        self.op_node_query: RequestSlot[QueryOpNodeAction] = RequestSlot(context)
        self.rollup_boost_query: RequestSlot[QueryRollupBoostAction] = RequestSlot(context)

    def on_op_node_connected(self) -> None:
        """Make the next op-node query due immediately after a reconnect."""
        self._op_node_due_at = float("-inf")

    def on_op_node_status(self, request: QueryOpNodeAction) -> None:
        """Clear the pending op-node query after a response or a timeout."""
        self.op_node_query.complete(request)

    def on_rollup_boost_health(self, request: QueryRollupBoostAction | None) -> None:
        """Clear the pending query, or postpone the next one if the report was unsolicited (`request` is None)."""
        if request is not None:
            self.rollup_boost_query.complete(request)
        else:
            self._rollup_boost_due_at = self._context.now + IDLE_FRACTION_BEFORE_POLL * self._silence_s_max

    def poll_op_node(self, health: Health, operation_count: int, *, is_up: bool, is_follower: bool) -> None:
        """Record a health check and query the op-node if a poll is due.

        `operation_count` is stored in the query to detect responses that predate a control operation.
        """
        context = self._context
        if context.now < self._op_node_due_at:
            return
        follower_interval_s = self._silence_s_max / FOLLOWER_POLLS_PER_TIMEOUT if is_follower else 0.0
        self._op_node_due_at = self._next_due_at(max(self._interval_s, follower_interval_s))
        context.emit(RecordHealthCheckAction(health))
        if is_up and not self.op_node_query.in_flight:
            self.op_node_query.send(QueryOpNodeAction(operation_count))

    def poll_rollup_boost(self) -> None:
        """Query rollup-boost if a poll is due."""
        if not self.rollup_boost_query.in_flight and self._context.now >= self._rollup_boost_due_at:
            self._rollup_boost_due_at = self._next_due_at(self._interval_s)
            self.rollup_boost_query.send(QueryRollupBoostAction())

    def deadlines(self, *, is_follower: bool) -> tuple[float, float]:
        """Return the times after which the op-node and rollup-boost must be polled."""
        return self._op_node_due_at + (FOLLOWER_POLL_DELAY_S if is_follower else 0.0), self._rollup_boost_due_at

    def _next_due_at(self, interval_s: float) -> float:
        return self._context.now + interval_s - TICK_DELAY_S
