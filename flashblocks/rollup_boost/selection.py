"""Decision tables for which clients build a block and whose payload getPayload returns."""

import enum

import msgspec

GAS_USED_POLICY_DIVISOR = 10  # the builder's payload is discarded if it uses less than a tenth of the fallback EL's gas


class ExecutionMode(enum.Enum):
    """How the builder is used. The values are those of `debug_setExecutionMode`."""

    ENABLED = "enabled"
    DRY_RUN = "dry_run"
    DISABLED = "disabled"

    @property
    def gauge_value(self) -> int:
        """The value of the gauge ``rollup_boost_execution_mode``."""
        return {ExecutionMode.ENABLED: 3, ExecutionMode.DRY_RUN: 2, ExecutionMode.DISABLED: 1}[self]

    @classmethod
    def parse(cls, text: str) -> ExecutionMode:
        """Parse a mode as written on the command line (dry-run) or in the debug API (dry_run). Raises ValueError."""
        return cls(text.strip().lower().replace("-", "_"))


class BlockSelectionPolicy(enum.Enum):
    """How to choose between two valid payloads when no flashblock is committed."""

    BUILDER = "builder"
    GAS_USED = "gas-used"


class PayloadSource(enum.Enum):
    """The origin of the payload that getPayload returns. The values label `rpc_blocks_created` and the log line."""

    FLASHBLOCKS = "flashblocks"
    BUILDER = "builder"
    L2 = "l2"


class PayloadSummary(msgspec.Struct, frozen=True):
    """Summary of a client's payload: gas used, validity according to the fallback EL, and transaction count."""

    gas_used: int
    valid: bool = True
    transactions: int = 0


def should_send_to_builder(mode: ExecutionMode, no_tx_pool: bool, builder_ok: bool, ignore_unhealthy: bool) -> bool:
    """Return whether payload attributes are also sent to the builder."""
    if mode is ExecutionMode.DISABLED:
        return False  # the operator has disabled the builder
    if no_tx_pool:
        return False  # derived and recovery blocks have no pool transactions to order
    # By default an unhealthy builder still gets the attributes, so that it can show that it has recovered.
    return builder_ok or not ignore_unhealthy


def allows_streaming(mode: ExecutionMode) -> bool:
    """Return whether flashblocks may be published in this mode, which requires that they become the block."""
    return mode is ExecutionMode.ENABLED


def select_payload_source(
    committed: bool,
    mode: ExecutionMode,
    policy: BlockSelectionPolicy,
    builder: PayloadSummary | None,
    l2: PayloadSummary | None,
) -> PayloadSource | None:
    """Select the source of the getPayload response, or return None if no payload is available."""
    if committed:
        # Subscribers may have seen them, so no mode, policy or failure may replace this block.
        return PayloadSource.FLASHBLOCKS
    if l2 is None:
        return None  # as upstream: the call fails if the fallback EL has no payload
    if mode is not ExecutionMode.ENABLED:
        return PayloadSource.L2
    if builder is None or not builder.valid:
        return PayloadSource.L2
    if policy is BlockSelectionPolicy.GAS_USED and builder.gas_used * GAS_USED_POLICY_DIVISOR < l2.gas_used:
        return PayloadSource.L2
    return PayloadSource.BUILDER
