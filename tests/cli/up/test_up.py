"""A stop signal cancels `flashblocks up` whenever it arrives."""

import asyncio
import signal

import pytest

from flashblocks.cli.up.command import STOP_SIGNALS, cancel_on_signal


class SignalOnDelete:
    """Raises a signal in its destructor, where Python discards any exception from the handler."""

    def __init__(self, number: signal.Signals) -> None:
        self.number = number

    def __del__(self) -> None:
        signal.raise_signal(self.number)


@pytest.mark.parametrize("number", STOP_SIGNALS)
def test_signal_during_destructor_cancels_task(number: signal.Signals) -> None:
    async def live() -> int:
        SignalOnDelete(number)
        await asyncio.sleep(30)
        return 0

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancel_on_signal(live()))
