"""Pass the builder's unfinished flashblocks to the fallback EL, so that little is left to validate at the trigger."""

from contextlib import suppress

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.rollup_boost.clients import UpstreamClient
from flashblocks.wire.frames import CANDIDATE_PATH, CandidateFrame, encode_frame


class CandidateRelay:
    """Sends one candidate at a time; a newer one replaces one that is waiting. A lost candidate costs only time."""

    def __init__(self, fallback_el: UpstreamClient, tasks: Tasks) -> None:
        self._client = fallback_el
        self._tasks = tasks
        self._waiting: CandidateFrame | None = None
        self._is_sending = False

    def on_candidate(self, frame: CandidateFrame) -> None:
        """Send a candidate as soon as the fallback EL has executed the previous one."""
        if self._client.is_external:
            return
        self._waiting = frame
        if not self._is_sending:
            self._is_sending = True
            self._tasks.spawn(self._send_waiting())

    async def _send_waiting(self) -> None:
        while (frame := self._waiting) is not None:
            self._waiting = None
            with suppress(RpcNoResponse, RpcRejected):
                await self._client.rpc.post_binary(CANDIDATE_PATH, encode_frame(frame))
        self._is_sending = False
