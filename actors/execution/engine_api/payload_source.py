"""The interface of an execution client's payload source, the only part in which builder and fallback EL differ."""

from typing import Protocol, runtime_checkable

from flashblocks.execution.primitives.header import Header
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock


class UnknownPayload(LookupError):
    """No payload was started with this id, or it was evicted."""


class UnexpectedIndex(LookupError):
    """The requested flashblock is not the payload's next index."""


class PayloadSource(Protocol):
    """Builds payloads: as regular blocks in the fallback EL, as flashblocks in the builder."""

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Start building on the head. A known id is not restarted. Raises InvalidAttributes or InvalidTransaction."""

    async def get(self, payload_id: bytes) -> Envelope:
        """Return the best payload built so far. Raises UnknownPayload."""

    async def close(self) -> None:
        """Stop all builds."""


@runtime_checkable
class StreamablePayloadSource(Protocol):
    """A payload source that can also produce flashblocks, so that the stream continues without a builder."""

    def flashblocks(self, payload_id: bytes) -> list[Flashblock]:
        """Return the payload of `PayloadSource.get` as flashblocks. Raises UnknownPayload."""

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> Flashblock:
        """Build a payload's next flashblock in place of the builder. Raises UnknownPayload or UnexpectedIndex."""
