"""Actions that the rollup-boost core emits for its actor to execute.

`payload_id` is always the id computed locally from the head and the attributes. `token` identifies a pending request in
the actor. Times are in seconds.
"""

from flashblocks.core_types import BaseAction
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.rollup_boost.health import Health
from flashblocks.rollup_boost.selection import PayloadSource
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.frames import FlashblockFrame


class ForwardForkchoiceAction(BaseAction, frozen=True):
    """Forward the forkchoice update to the fallback EL, and also to the builder if `to_builder` is set.

    `attributes` and `payload_id` are the ones to use; they may differ from those that op-node sent. `era` is set
    if the update rewinds a development chain, so that the clients enter the new era before its first block.
    `builder_attributes` replace `attributes` for an external builder that takes over inside a block.
    """

    token: int
    to_builder: bool
    attributes: PayloadAttributes | None = None
    payload_id: bytes = b""
    era: int = 0
    builder_attributes: PayloadAttributes | None = None


class ApplyFlashblockAction(BaseAction, frozen=True):
    """Have a client execute a flashblock. The result is an `ApplyResultEvent`.

    `execution_result` is the fallback EL's result, which the builder can reuse. `deferred_bodies` are those of the
    empty flashblocks that the client must apply first.
    """

    target: EngineTarget
    payload_id: bytes
    frame: FlashblockFrame
    execution_result: bytes = b""
    deferred_bodies: tuple[bytes, ...] = ()


class BuildFallbackFlashblockAction(BaseAction, frozen=True):
    """Have the fallback EL build this flashblock from its pool. The result is a `FallbackBuildResultEvent`."""

    payload_id: bytes
    index: int


class SubmitFlashblockAction(BaseAction, frozen=True):
    """Submit a validated flashblock to the conductor to be committed."""

    frame: FlashblockFrame


class PublishFlashblockAction(BaseAction, frozen=True):
    """Publish a committed flashblock to the public subscribers."""

    frame: FlashblockFrame


class RequestResendAction(BaseAction, frozen=True):
    """Reconnect to the builder, which then resends the open block's flashblocks, including the missing one."""


class ResumeBuilderAction(BaseAction, frozen=True):
    """Send this block's forkchoice update to a builder that has caught up.

    `attributes` replace those of the update.
    """

    payload_id: bytes
    attributes: PayloadAttributes | None = None


class FetchClientPayloadsAction(BaseAction, frozen=True):
    """Fetch the payloads of the fallback EL and the builder. The result is a `ClientPayloadsEvent`.

    The builder is queried only if `builder_id` is set. With `flashblocks`, the fallback EL's payload is also fetched as
    flashblocks.
    """

    token: int
    client_id: bytes
    builder_id: bytes | None
    flashblocks: bool = False


class ReturnEnvelopeAction(BaseAction, frozen=True):
    """Respond to getPayload with the block assembled from the committed flashblocks."""

    token: int
    envelope: Envelope
    flashblocks: int


class ReturnClientPayloadAction(BaseAction, frozen=True):
    """Respond to getPayload with the payload fetched from `source`, or with an error if `source` is None."""

    token: int
    source: PayloadSource | None


class StopBuilderJobAction(BaseAction, frozen=True):
    """Call getPayload on the builder, so that it stops building the block."""

    builder_id: bytes


class SetHealthAction(BaseAction, frozen=True):
    """Report the current health to the conductor."""

    health: Health


class IncrementCounterAction(BaseAction, frozen=True):
    """Increment the counter `metric`. `detail` is only logged."""

    metric: str
    reason: str = ""
    detail: str = ""
    amount: int = 1


class ScheduleTickAction(BaseAction, frozen=True):
    """Deliver a `TickEvent` at this time, replacing any previously scheduled tick."""

    at_s: float


Action = (
    ForwardForkchoiceAction
    | ApplyFlashblockAction
    | BuildFallbackFlashblockAction
    | SubmitFlashblockAction
    | PublishFlashblockAction
    | RequestResendAction
    | ResumeBuilderAction
    | FetchClientPayloadsAction
    | ReturnEnvelopeAction
    | ReturnClientPayloadAction
    | StopBuilderJobAction
    | SetHealthAction
    | IncrementCounterAction
    | ScheduleTickAction
)
