"""Public Python client: `async for flashblock in stream(url)` and `await preconfirmed(url, tx_hash)`.

Unlike the cores beside it, this module does I/O. It just re-exports `actors/links/websocket/stream_client.py`
under a stable name.
"""

from flashblocks.actors.links.websocket.stream_client import Preconfirmation, StreamRefused, preconfirmed, stream

__all__ = ["Preconfirmation", "StreamRefused", "preconfirmed", "stream"]
