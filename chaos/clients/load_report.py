"""The report of a load that has ended."""

import asyncio
from collections.abc import Sequence

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.checking.evaluation import percentile
from flashblocks.chaos.checking.evidence import INCONCLUSIVE, Verdict
from flashblocks.chaos.clients.load_observers import LoadObserver
from flashblocks.chaos.clients.load_sender import LoadSender, SendCounts
from flashblocks.chaos.clients.load_tracker import LoadTracker, TransactionTiming
from flashblocks.wire.hexadecimal import data

NEVER_SEEN_LISTED_MAX = 100
ERRORS_LISTED_MAX = 10
GAS_WAIT_S_MAX = 5.0


class NeverSeen(msgspec.Struct, frozen=True):
    """An accepted transaction that appeared in no flashblock and no sealed block."""

    hash: str
    sender: str
    nonce: int
    reason: str


class LoadReport(msgspec.Struct, frozen=True, kw_only=True):
    """Results of a load run. Latencies are in milliseconds from the time a transaction was due."""

    due: int
    sent: int
    refused: int
    unknown: int
    not_sent_in_time: int
    preconfirmed: int
    sealed: int
    tps_wanted: float
    tps_sealed: float
    gas_sealed: int = 0
    mgas_per_s_sealed: float = 0.0
    accepted_ms: dict[str, float]
    preconfirmed_ms: dict[str, float]
    sealed_ms: dict[str, float]
    errors: dict[str, int]
    never_seen: int = 0
    never_seen_transactions: tuple[NeverSeen, ...] = ()
    """The first NEVER_SEEN_LISTED_MAX of them."""
    verdict: Verdict = INCONCLUSIVE
    violations: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()
    preconfirmations: int = 0
    """Those of every sender. `honoured`, `broken` and `unchecked` add up to it."""
    honoured: int = 0
    broken: int = 0
    unchecked: int = 0


async def build_report(
    rpc: RpcClient, sender: LoadSender, tracker: LoadTracker, observer: LoadObserver, *, tps: float, duration_s: float
) -> LoadReport:
    """Return the report of a load that wanted `tps`, and has sent for `duration_s`."""
    gas = await tracker.gas_meter.total(GAS_WAIT_S_MAX)
    counts = sender.counts
    verdict = observer.conclude(_doubts(counts, tracker), tracker.node_error)
    never_seen = tracker.never_seen()
    tracker.retire_all()
    latencies = tracker.latencies
    report = LoadReport(
        **verdict,
        due=counts.due,
        sent=counts.accepted,
        refused=counts.rejected,
        unknown=counts.unknown,
        not_sent_in_time=counts.not_sent_in_time,
        preconfirmed=len(latencies.preconfirmed_ms),
        sealed=len(latencies.sealed_ms),
        tps_wanted=tps,
        tps_sealed=round(len(latencies.sealed_ms) / duration_s, 2) if duration_s else 0.0,
        gas_sealed=gas,
        mgas_per_s_sealed=round(gas / 1e6 / duration_s, 2) if duration_s else 0.0,
        accepted_ms=quantiles(latencies.accepted_ms),
        preconfirmed_ms=quantiles(latencies.preconfirmed_ms),
        sealed_ms=quantiles(latencies.sealed_ms),
        errors=dict(sender.errors.most_common(ERRORS_LISTED_MAX)),
        never_seen=len(never_seen),
    )
    # The lookups come last, because unanswered sends go on meanwhile, and would change the counts.
    explained = await asyncio.gather(*(_explain(rpc, *each) for each in never_seen[:NEVER_SEEN_LISTED_MAX]))
    return msgspec.structs.replace(report, never_seen_transactions=tuple(explained))


def _doubts(counts: SendCounts, tracker: LoadTracker) -> list[str]:
    doubts = []
    if not counts.accepted:
        doubts.append("no transaction was accepted, so nothing was tested")
    if counts.unknown:
        doubts.append(f"it is unknown whether {counts.unknown} transactions were accepted")
    if tracker.is_stream_behind():
        doubts.append(f"the stream did not deliver the last sealed transactions. {tracker.stream_error}".rstrip(". "))
    return doubts


async def _explain(rpc: RpcClient, transaction: bytes, timing: TransactionTiming) -> NeverSeen:
    """Find out why an accepted transaction was never seen."""
    missing = timing.sender.lowest_released_nonce
    if timing.discard_reason:
        reason = timing.discard_reason
    elif missing is not None and missing < timing.nonce:
        reason = f"waits for nonce {missing}, which was rejected"
    else:
        reason = await _ask_node_about(rpc, transaction)
    return NeverSeen(data(transaction), timing.sender.address, timing.nonce, reason)


async def _ask_node_about(rpc: RpcClient, transaction: bytes) -> str:
    try:
        found = await rpc.call("eth_getTransactionByHash", data(transaction))
    except (RpcNoResponse, RpcRejected) as error:
        return f"the lookup failed: {error}"
    if found is None:
        return "unknown to the node: dropped or replaced"
    number = found.get("blockNumber")
    return "still queued" if number is None else f"in block {int(number, 16)}, outside this run"


def quantiles(values: Sequence[float]) -> dict[str, float]:
    """Return the nearest-rank p50, p90, p99 and maximum, rounded to one decimal; empty if there are no values."""
    if not values:
        return {}
    ordered = sorted(values)
    percents = {"p50": 50, "p90": 90, "p99": 99, "max": 100}
    return {name: round(percentile(ordered, percent), 1) for name, percent in percents.items()}
