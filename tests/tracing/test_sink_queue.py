"""Tests for the queue in front of each sink."""

import threading
import time
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue

from flashblocks.tracing.sink_queue import Sink, SinkQueue, dropped

WAIT_S_MAX = 60.0
SINK = Sink.STDOUT  # nothing else in the tests' process drops lines of it


def test_a_hung_sink_loses_the_oldest_items_and_then_catches_up():
    batches = SimpleQueue()
    resumed = threading.Event()

    def deliver(batch):
        batches.put(batch)
        resumed.wait()

    before = dropped[SINK]
    with closing(SinkQueue(SINK, deliver, capacity=6, batch_max=4, size_of=len)) as queue:
        queue.put("oversized")
        assert batches.get() == ["oversized"]
        for number in range(10, 20):
            queue.put(str(number))
        queue.flush(0.01)
        resumed.set()
        assert [batches.get(), batches.get()] == [["17", "18"], ["19"]]
    assert dropped[SINK] - before == 7


def test_a_batch_that_fails_is_counted_and_the_next_is_delivered():
    quotients = []
    before = dropped[SINK]
    with closing(SinkQueue(SINK, lambda batch: quotients.append(6 // batch[0]), capacity=9, batch_max=1)) as queue:
        queue.put(0)
        queue.put(2)
        queue.flush(WAIT_S_MAX)
    assert (quotients, dropped[SINK] - before) == ([3], 1)


def test_a_full_batch_and_a_flush_do_not_wait_for_the_delay():
    batches = SimpleQueue()
    with closing(SinkQueue(SINK, batches.put, capacity=9, batch_max=2, delay_s=1e30)) as queue:
        for item in "abc":
            queue.put(item)
        assert batches.get() == ["a", "b"]
        assert batches.empty()
        queue.flush()
        assert batches.get() == ["c"]


def test_the_thread_sleeps_while_there_is_nothing_to_do_and_ends_on_close():
    threads = SimpleQueue()
    queue = SinkQueue(SINK, lambda _: threads.put(threading.current_thread()), capacity=9, batch_max=9, delay_s=0.001)
    queue.put("first")
    thread = threads.get()
    time.sleep(0.2)
    status = Path(f"/proc/self/task/{thread.native_id}/status").read_text()
    assert int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0]) < 100
    queue.put("second")
    assert threads.get() is thread
    queue.close()
    thread.join()


def test_items_wait_while_no_thread_can_start(monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    batches = SimpleQueue()
    with closing(SinkQueue(SINK, batches.put, capacity=9, batch_max=9)) as queue:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            queue.put("a")
        queue.put("b")
        assert batches.get() == ["a", "b"]
