"""An op-node core that a test drives event by event, and blocks to give it."""

from flashblocks.op_node.actions import ImportPayloadAction, ReadRewindTargetAction, ScheduleTickAction
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.core import OpNodeCore
from flashblocks.op_node.events import HeadInvalidatedEvent, RequestSucceededEvent, TickEvent
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.references import block_ref_from_payload
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, L1, envelope

NOW = float(GENESIS_TIME)


def payload_on(head, extra=b""):
    """Return the envelope of a block on `head`."""
    origin = select_origin(CONFIG, L1, head, head.timestamp + CONFIG.block_time_s)
    return envelope(head, next_attributes(CONFIG, L1, head, origin), extra)


def blocks(count, extra=b""):
    """Return the envelopes of the first `count` blocks of a chain."""
    built = []
    head = GENESIS
    for _ in range(count):
        built.append(payload_on(head, extra))
        head = block_ref_from_payload(built[-1].payload)
    return built


class CoreHarness:
    """Dispatches events to a core. The scheduled tick is stored in `wake_at` instead of being returned."""

    def __init__(self, **options):
        self.core = OpNodeCore(CONFIG, L1, **options)
        self.now = NOW
        self.wake_at = None

    def dispatch(self, event):
        actions = self.core.step(event, self.now)
        self.core.check()
        self.wake_at = next((one.at_s for one in actions if isinstance(one, ScheduleTickAction)), None)
        return [one for one in actions if not isinstance(one, ScheduleTickAction)]

    def complete_insert(self, request):
        """Report that the engine completed an import or insert request."""
        inserted = request.received.envelope if isinstance(request, ImportPayloadAction) else request.envelope
        return self.dispatch(RequestSucceededEvent(request, block_ref_from_payload(inserted.payload)))

    def read_target(self, actions):
        """Answer the read that starts a rewind to genesis, and return the rewind request."""
        (read,) = actions
        assert read == ReadRewindTargetAction(0)
        (rewind,) = self.dispatch(RequestSucceededEvent(read, GENESIS))
        return rewind

    def wait(self):
        self.now = self.wake_at
        return self.dispatch(TickEvent())


def following_harness(**options):
    """Return a harness whose core knows the engine's head."""
    harness = CoreHarness(**options)
    (refresh,) = harness.dispatch(HeadInvalidatedEvent())
    assert harness.dispatch(RequestSucceededEvent(refresh, (GENESIS, None, None))) == []
    return harness
