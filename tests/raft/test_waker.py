"""Tests of waking the Raft thread: repeated notifications coalesce, and none is sent after closing."""

import os
import select

from flashblocks.raft.waker import Waker


class SingleDescriptorPoller:
    def __init__(self) -> None:
        self._poll = select.poll()

    def subscribe(self, descr, callback, eventMask) -> None:
        self._callback = callback
        self._poll.register(descr, select.POLLIN)

    def unsubscribe(self, descr) -> None:
        self._poll.unregister(descr)

    def poll(self) -> int:
        events = self._poll.poll(0)
        for descr, _ in events:
            self._callback(descr, 1)
        return len(events)


def test_multiple_notifications_cause_one_wakeup():
    poller = SingleDescriptorPoller()
    waker = Waker(poller)
    assert poller.poll() == 0
    for _ in range(100_000):
        waker.notify()
    assert poller.poll() == 1
    assert poller.poll() == 0
    waker.close()


def test_notify_after_close_writes_nothing():
    poller = SingleDescriptorPoller()
    waker = Waker(poller)
    waker.close()
    reader, writer = os.pipe()  # probably reuses the closed descriptor's number
    waker.notify()
    waker.close()
    assert select.select([reader], [], [], 0)[0] == []
    os.close(reader)
    os.close(writer)
