"""Deterministic trace ids, which let every process join the same trace without propagating context.

A block's trace id is derived from the chain id and payload id, a transaction's from its hash, and a failover's from the
chain id and leader epoch. Each also depends on the run, because one transaction may be sent to two chains and a chain
may be restarted from the same genesis.

The root span id is derived too, so a process can attach child spans without ever contacting the process that records
the root, even after a failover. It is the first half of the trace id, so any span identifies its root. Between
processes, context is sent as a W3C `traceparent`.
"""

from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple
from zlib import crc32

SLOW_S = 1.0
"""A transaction or span that takes this long is recorded even if it is not sampled."""
TRACEPARENT_LENGTH = 55
SAMPLED_FLAG = 1
FLASHBLOCK_SPAN_MASK = 0xF1A5_4B10_C4B1_0C4B
TRANSACTION_ROOT_CACHE_SIZE = 256  # each root is needed several times between a transaction's arrival and its block
TRACED_TRANSACTIONS_MAX = 64
"""The most traced transactions that one frame's context can list."""
REQUESTED_PER_FLASHBLOCK_MAX = 32
"""How many transactions of a flashblock are traced because their senders asked for it with a sampled traceparent."""
REQUESTED = "requested"


class _Run:
    """Holds the run name, which separates this chain from others that use the same collector. Empty by default."""

    name = b""


def set_run_name(name: bytes) -> None:
    """Set the run name from which all trace ids in this process are derived."""
    _Run.name = name
    transaction_root.cache_clear()


def run_name() -> bytes:
    """Return the run name from which trace ids are derived."""
    return _Run.name


class TraceContext(NamedTuple):
    """The ids of a span, often the root of a derived trace: a 128-bit trace id and a 64-bit span id.

    `sampled` is the traceparent flag that says whether the trace is recorded.
    """

    trace_id: int
    span_id: int
    sampled: bool = True

    @property
    def traceparent(self) -> str:
        """This context as a W3C traceparent header."""
        return f"00-{self.trace_id:032x}-{self.span_id:016x}-{self.sampled:02x}"


def block_root(chain_id: int, payload_id: bytes, run: bytes | None = None) -> TraceContext:
    """Return the root context of the trace of the block with this payload id, by default in this process's run."""
    return _derive_root(b"block", chain_id.to_bytes(8, "big") + payload_id, run)


@lru_cache(TRANSACTION_ROOT_CACHE_SIZE)
def transaction_root(tx_hash: bytes, run: bytes | None = None) -> TraceContext:
    """Return the root context of a transaction's trace, which runs from submission to preconfirmation."""
    return _derive_root(b"transaction", tx_hash, run)


def failover_root(chain_id: int, epoch: int) -> TraceContext:
    """Return the root context of the trace of the failover that ended in this leader epoch."""
    return _derive_root(b"failover", chain_id.to_bytes(8, "big") + epoch.to_bytes(8, "big"))


def flashblock_span(build: TraceContext) -> TraceContext:
    """Derive the parent span of a flashblock's stages from its build span. The mapping is its own inverse.

    After a failover one index may have two such spans, because the new leader's builder builds a different flashblock.
    """
    return TraceContext(build.trace_id, build.span_id ^ FLASHBLOCK_SPAN_MASK or FLASHBLOCK_SPAN_MASK, build.sampled)


def stage_span(trace: TraceContext, stage: str, build: TraceContext | None = None) -> TraceContext:
    """Derive a stage's span in a trace, so that the next component can name it as parent without hearing from it.

    `build` is the build span of the flashblock that the stage works on, if any.
    """
    return TraceContext(trace.trace_id, (build or trace).span_id ^ crc32(stage.encode()) or 1, trace.sampled)


def forwarding_traceparent(tx_hash: bytes, *, is_requested: bool) -> str:
    """Return the header for forwarding a transaction. Its span id says whether the sender asked for a trace."""
    root = transaction_root(tx_hash)
    return (stage_span(root, REQUESTED) if is_requested else root).traceparent


def is_forwarding_traceparent(traceparent: str) -> bool:
    """Return whether this is the `forwarding_traceparent` of any transaction, as one of our components sends it."""
    caller = parse_traceparent(traceparent)
    return caller is not None and caller in (root_context(caller), stage_span(root_context(caller), REQUESTED))


def is_forwarded_request(tx_hash: bytes, traceparent: str) -> bool:
    """Return whether this is the `forwarding_traceparent` of a transaction whose sender asked for a trace."""
    caller = parse_traceparent(traceparent)
    if caller is None or caller == root_context(caller):  # as for most transactions, which need no derived id here
        return False
    return caller == stage_span(transaction_root(tx_hash), REQUESTED)


def requests_trace(traceparent: str) -> bool:
    """Return whether a client's header is valid and has the sampled flag."""
    caller = parse_traceparent(traceparent)
    return caller is not None and caller.sampled


def root_context(context: TraceContext) -> TraceContext:
    """Return the root context of the derived trace that contains this span."""
    return TraceContext(context.trace_id, context.trace_id >> 64, context.sampled)


class FrameContext(NamedTuple):
    """The trace context of a flashblock frame: its build span and the hashes of its traced transactions.

    The text form is a traceparent, a space, and the hex hashes joined by dots. The builder thus selects the traced
    transactions once, and downstream components need not decode the body.
    """

    build: TraceContext
    transactions: tuple[bytes, ...] = ()

    @property
    def text(self) -> str:
        """The text form, for `FlashblockFrame.traceparent`."""
        hashes = ".".join(tx_hash.hex() for tx_hash in self.transactions)
        return f"{self.build.traceparent} {hashes}" if hashes else self.build.traceparent


@lru_cache(1)  # every stage of a flashblock parses the same text
def parse_frame_context(text: str) -> FrameContext | None:
    """Parse a frame's trace context. Return None if it is empty or malformed."""
    traceparent, _, hashes = text.partition(" ")
    build = parse_traceparent(traceparent)
    if build is None:
        return None
    try:
        named = tuple(map(bytes.fromhex, hashes.split("."))) if hashes else ()
    except ValueError:
        named = ()
    return FrameContext(build, tuple([each for each in named[:TRACED_TRANSACTIONS_MAX] if len(each) == 32]))


def frame_traceparent(text: str) -> str:
    """Extract the traceparent from a frame's trace context. Return "" if it is empty or malformed."""
    context = parse_frame_context(text)
    return "" if context is None else context.build.traceparent


def parse_traceparent(text: str | None) -> TraceContext | None:
    """Parse a traceparent header (W3C Trace Context, version 00). Return None if it is absent or malformed."""
    if not text or len(text) < TRACEPARENT_LENGTH:
        return None
    parts = text.split("-")
    if len(parts) < 4 or (len(parts[0]), len(parts[1]), len(parts[2])) != (2, 32, 16) or parts[0] == "ff":
        return None
    try:
        root = TraceContext(int(parts[1], 16), int(parts[2], 16), bool(int(parts[3][:2], 16) & SAMPLED_FLAG))
    except ValueError:
        return None
    return root if root.trace_id and root.span_id else None


def _derive_root(kind: bytes, name: bytes, run: bytes | None = None) -> TraceContext:
    run = _Run.name if run is None else run
    trace_id = int.from_bytes(sha256(b"flashblocks " + kind + b"\0" + run + name).digest()[:16], "big")
    return TraceContext(trace_id, trace_id >> 64)
