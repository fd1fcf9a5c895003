from typing import Any

import orjson

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.rollup_boost.builder_stream import BuilderStream, ConnectionTimeouts
from flashblocks.actors.rollup_boost.metrics import create_metrics
from flashblocks.rollup_boost.events import FlashblockReceivedEvent, MalformedMessageEvent
from flashblocks.wire.flashblock_json import encode_json
from tests.wire.example_flashblock import flashblock


def test_a_json_flashblock_with_a_malformed_lazy_field_is_reported_not_raised() -> None:
    events: list[Any] = []
    link: dict[str, Any] = {}
    BuilderStream(
        "ws://builder",
        lambda *_, **options: link.update(options),
        events.append,
        lambda up: None,
        lambda candidate: None,
        create_metrics(),
        ConnectionTimeouts(1, 1, 1, 1, 1),
        Tasks(),
    )
    valid = encode_json(flashblock(0))
    malformed = orjson.loads(valid)
    malformed["diff"]["transactions"] = ["0xzz"]
    for message in (orjson.dumps(malformed), valid):
        link["on_foreign"](message)
    assert [type(event) for event in events] == [MalformedMessageEvent, FlashblockReceivedEvent]
