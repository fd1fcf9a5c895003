"""The entries of a conductor's `problems` that concern its group's state, the voters and its callers."""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from typing import Any, Final

from flashblocks.actors.component.switches import MINER_METHODS
from flashblocks.actors.conductor.clock_guard import ClockGuard
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.operator_methods import FOR_OPERATORS
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.conductor.block_size import ROLLUP_BOOST_BODY_BYTES_MAX, fits
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.edge import EdgeCut, EdgePort
from flashblocks.conductor.external_build import committed_transactions
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.conductor.sealing_strategies import UpstreamStrategy
from flashblocks.conductor.transfers import Stay, StayReason
from flashblocks.replicated_state.state import CommittedFlashblocks, ReplicatedState
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError

LASTING_S: Final = 10.0
"""How long a group is unhealthy before that is a problem. It usually catches up sooner."""
RESET_S: Final = 5.0
"""How long a reset is awaited before that is a problem. No call shows whether op-node will ever carry it out."""
OVERDUE_S: Final = 3.0
"""How long a block stays open beyond the block time before that is a problem. A failover takes less."""
ENGINE_TIMEOUT: Final = re.compile(r"engine_.*(timeout|timed out)", re.IGNORECASE)
REFUSAL_S: Final = 300.0
"""How long a refused caller is listed. op-batcher repeats a failed call every ten seconds."""
REFUSED_CALLERS_MAX: Final = 8
USUAL_CALLERS: Final = {"conductor_commitUnsafePayload": "op-node"} | dict.fromkeys(MINER_METHODS, "op-batcher")


def describe_group(core: ConductorCore, unhealthy_s: float, repair_failure: str, builder: str | None) -> Iterator[str]:
    """Yield a sentence for each reason why the group stands still, stays behind, or does not use its builder.

    Args:
        unhealthy_s: How long the group has had its current health.
        repair_failure: Why the last attempt to repair the op-node failed, if it did.
        builder: The problem of the builder, or None if it is not watched.
    """
    reason = core.control.health.unhealthy_reason if unhealthy_s >= LASTING_S else UnhealthyReason.NONE
    if reason is UnhealthyReason.LAGGING or (reason is not UnhealthyReason.NONE and _has_derived_other_blocks(core)):
        yield _describe_lag(core, repair_failure)
    if builder:
        yield builder
    strategy = core.sealer.strategy
    if not isinstance(strategy, UpstreamStrategy):
        return
    head = core.op_node_head
    if core.control.paused and not core.control.active and head is not None and head == core.sealer.abandoned_head:
        yield (
            f"op-node was stopped inside block {head[0]}, and the conductor has sealed that block; to go on, resume "
            f"the conductors, repeat force-active-sequencer, or call admin_startSequencer with {data(head[1])}"
        )
    if reason is UnhealthyReason.ROLLUP_BOOST_PARTIAL and builder is None:
        yield (
            "rollup-boost reports that the builder is down or behind; set the conductor's --builder-url, because "
            "op-rbuilder without peers never catches up by itself"
        )
    if strategy.is_builder_faulty:
        if core.control.leader:  # only a leader can see that its builder works again
            yield (
                "only sealed blocks are published, because the execution client has contradicted the builder's "
                "flashblocks; check the builder's version and state, or transfer leadership"
            )
    elif strategy.withholds_flashblocks:
        cause = f"its execution mode is {strategy.execution_mode}"
        if strategy.execution_mode in ("", "enabled"):
            cause = "it prefers the fallback EL's blocks, as it does in dry_run or with --block-selection-policy"
        yield f"only sealed blocks are published from rollup-boost, because {cause}"


def describe_adoption(core: ConductorCore, failure: str) -> Iterator[str]:
    """Yield a sentence if this leader has failed to adopt the blocks that only its op-node has."""
    if failure and core.control.leader and core.op_node_head is not None:
        yield (
            f"this leader cannot adopt op-node's blocks up to {core.op_node_head[0]}: {failure}; check that every "
            "execution client runs and has debug in --http.api, or transfer leadership"
        )


def describe_open_block(core: ConductorCore, block_time_s: float, *, is_dev_chain: bool) -> Iterator[str]:
    """Yield a sentence if the open block is overdue, and this conductor has failed to seal it or should seal it."""
    state = core.context.raft_status.replicated_state
    block, progress, control = state.open_block, core.sealer.progress, core.control
    if block is None or progress.block_id != (block.number, block.payload_id):
        return
    if core.observed.head_number < state.head_number:
        return  # `describe_group` explains the missing sealed blocks, and a rewind to the head would not help
    is_responsible = control.leader and (control.active or not (control.paused or control.stopped)) and not is_dev_chain
    if (progress.failure or is_responsible) and core.context.now - progress.opened_at >= block_time_s + OVERDUE_S:
        yield (
            f"open block {block.number} cannot be sealed: {_explain_open_block(core, block)}, or rewind the chain to "
            f"block {state.head_number}, which withdraws the open block's flashblocks"
        )


def _explain_open_block(core: ConductorCore, block: CommittedFlashblocks) -> str:
    """Return the cause, and the cure that loses nothing."""
    failure = core.sealer.progress.failure
    is_upstream = isinstance(core.sealer.strategy, UpstreamStrategy)
    if is_upstream and not fits(committed_transactions(block), ROLLUP_BOOST_BODY_BYTES_MAX):
        return (
            f"it is too large for the {ROLLUP_BOOST_BODY_BYTES_MAX >> 20} MiB calls of upstream's rollup-boost; use "
            "this project's rollup-boost"
        )
    if ENGINE_TIMEOUT.search(failure):
        return f"{failure}; raise rollup-boost's {'--l2-timeout' if is_upstream else '--l2-timeout-ms'}"
    cause = failure or ("op-node has not submitted it" if core.control.active else "the sequencer has not started")
    if not core.control.health.healthy:
        cause += f" ({core.control.health.unhealthy_reason.value})"
    return f"{cause}; restart the program that fails according to the logs of op-node and rollup-boost"


def describe_reset(awaited_s: float) -> Iterator[str]:
    """Yield a sentence if op-node has accepted a reset, and has not carried it out."""
    if awaited_s >= RESET_S:
        yield (
            "op-node has not carried out its reset, which normally begins at the next L1 block; if it has "
            "--l2.follow.source, it ignores resets, so restart op-node"
        )


def explain_stay(core: ConductorCore) -> str | None:
    """Return why a leader that is unhealthy, or withholds its claim, keeps the leadership; None for any other node."""
    if core.withholds_claim:
        return (
            "it is paused; it publishes nothing while a conductor that does not respond may be leading without a "
            "quorum, so restore that conductor, or resume this one"
        )
    plan = core.transfer_plan
    if core.control.health.healthy or not isinstance(plan, Stay):
        return None
    return None if plan.reason in (StayReason.HEALTHY, StayReason.NOT_LEADER) else plan.reason.value


def describe_cut(cut: EdgeCut, stream_port: int) -> str:
    """Return a sentence that says what cannot reach which port, and what to check."""
    if cut.port is EdgePort.STREAM:
        clients, port, option = "proxies", f"conductor's stream port {stream_port}", "--upstream-ws"
    else:
        clients, port, option = "ingresses", f"{cut.port.value}'s RPC port", "--target-urls"
    return (
        f"{'the' if cut.is_total else 'some'} {clients} reach other groups, but not this {port}; check the firewall "
        f"and the routes from the edge hosts, and the {clients}' {option}"
    )


def describe_voters(voters: set[str], configured: set[str], clock: ClockGuard) -> Iterator[str]:
    """Yield a sentence if the voters' clocks have no majority, and one if the configured peers are no majority."""
    if clock.lacks_majority():
        yield (
            "the voters' clocks differ, and no majority shows which is wrong; the chain waits for the earlier clock, "
            "so check the time on every sequencer host"
        )
    if 2 * len(voters & configured) <= len(voters):
        yield (
            f"add {', '.join(sorted(voters - configured))} to --raft-peers; with an empty disk, this conductor could "
            "otherwise start a second cluster"
        )


def _describe_lag(core: ConductorCore, repair_failure: str) -> str:
    state = core.context.raft_status.replicated_state
    number, block_hash = core.op_node_head or (core.observed.head_number, b"")
    if core.observed.op_node_resetting:
        cause = "it is in a reset"
    elif _has_derived_other_blocks(core) and core.follows_reorgs:
        cause = "it has derived other blocks from L1, which the leader has not adopted; see the leader's problems"
    elif _has_derived_other_blocks(core):
        cause = "it has derived other blocks from L1; start all conductors with --reorg-recovery-enabled to adopt them"
    elif _is_uncommitted(state, number, block_hash):
        cause = "that block is not on the committed chain"
    else:
        cause = "it is catching up"
    text = f"op-node is at block {number}, and the committed head is {state.head_number}: {cause}"
    return f"{text}; {repair_failure}" if repair_failure else text


def _has_derived_other_blocks(core: ConductorCore) -> bool:
    derived = core.derived_head
    return derived is not None and _is_uncommitted(core.context.raft_status.replicated_state, *derived)


def _is_uncommitted(state: ReplicatedState, number: int, block_hash: bytes) -> bool:
    """Return whether a block is known not to be on the committed chain. A resetting op-node reports block 0."""
    return number > state.head_number or (number > 0 and state.hash_at(number) not in (None, block_hash))


class RefusedCallers:
    """Remembers the callers that were refused a method which upstream's programs call without a token."""

    def __init__(self, clock: Callable[[], float], log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._refused_at: dict[tuple[str, str], float] = {}  # by method and address

    def watch(self, methods: Mapping[str, Method]) -> dict[str, Method]:
        """Return the guarded `methods`, wrapped so that refusals are recorded."""
        return {name: self._watch(name, each) if name in USUAL_CALLERS else each for name, each in methods.items()}

    def _watch(self, name: str, method: Method) -> Method:
        @wraps(method)
        async def call(*params: Any) -> Any:
            try:
                return await method(*params)
            except RpcError as error:
                if FOR_OPERATORS in error.message:
                    self._record(name, CALLER.get().address)
                raise

        return call

    def _record(self, method: str, address: str) -> None:
        self._expire()
        is_new = (method, address) not in self._refused_at
        if is_new and len(self._refused_at) >= REFUSED_CALLERS_MAX:
            return
        if is_new:
            self._log.warning("refused a caller", problem=_describe_refusal(method, address))
        self._refused_at[method, address] = self._clock()

    def _expire(self) -> None:
        self._refused_at = {key: at for key, at in self._refused_at.items() if self._clock() - at < REFUSAL_S}

    def problems(self) -> list[str]:
        """Return a sentence for each caller that was refused recently."""
        self._expire()
        return [_describe_refusal(*key) for key in self._refused_at]


def _describe_refusal(method: str, address: str) -> str:
    return (
        f"{method} from {address} was refused; if that is your {USUAL_CALLERS[method]}, add it to the conductor's "
        "--operator-addresses"
    )
