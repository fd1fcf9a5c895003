"""The summary of generated histories, read from their files, agrees with what really happened."""

import json
import math
import random
from collections import defaultdict

import pytest

from flashblocks.tracing import names
from flashblocks.tracing.hops import hop_name
from flashblocks.tracing.reader import Span, spans_to_otlp
from flashblocks.tracing.summary import summarize
from flashblocks.tracing.window import read_window

SINCE, UNTIL = 1090.0, 1100.0
NETWORK_S = 0.001
LEADERS_HOPS = (names.POOL, names.INCLUDE, names.VALIDATE, names.COMMIT)


class History:
    """Transactions on a chain with one outage, whose leader's clock may be off, and whose builder may lose spans."""

    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        start = draw.uniform(1050, 1098)
        self.outage = start, start + draw.choice((0.5, 5, 15, 45))
        self.offset_s = draw.choice((0, 0, 0.05, -0.05, 0.2, -0.4, 2.5))
        self.is_offset_measured = draw.random() < 0.5
        self.loss = draw.choice((0, 0.2))
        self.spans = []
        self.truth = [self._send(number, draw.uniform(1045, UNTIL)) for number in range(1, 301)]
        for now in (1045 + second + draw.random() / 10 for second in range(60)):
            if starts := [each["sent"] for each in self.truth if each["sent"] < now - 1 and each["ended"] > now]:
                self._add(draw.getrandbits(64), names.WAITING, min(starts), now, {names.TRANSACTIONS: len(starts)})

    def _add(self, trace, name, start, end, attributes):
        is_root = name in (names.SEND, names.WAITING)
        ids = {"trace_id": f"{trace:032x}", "span_id": f"{len(self.spans):016x}", "parent_id": "" if is_root else "1"}
        instance = "leader" if name in LEADERS_HOPS else "edge"
        self.spans.append(
            Span(**ids, name=name, service="", instance=instance, start=start, end=end, attributes=attributes)
        )

    def _send(self, number, sent):
        draw = self.random
        is_whole = draw.random() >= self.loss
        hops = {}
        at = sent
        for stage in (names.ADMIT, *LEADERS_HOPS, names.FAN_OUT, names.PRECONFIRM):
            at += NETWORK_S
            took_s = draw.uniform(0.001, 0.2 if stage == names.POOL else 0.03)
            if stage == names.POOL and self.outage[0] < at < self.outage[1]:
                took_s += self.outage[1] - at
            hops[hop_name(stage)] = took_s
            offset_s = self.offset_s if stage in LEADERS_HOPS else 0
            attributes = {names.CLOCK_OFFSET_MS: round(1000 * offset_s)} if self.is_offset_measured else {}
            if is_whole or stage != names.INCLUDE:
                self._add(number, stage, at + offset_s, at + offset_s + took_s, attributes)
            at += took_s
        self._add(number, names.SEND, sent, at, {})
        return {"sent": sent, "ended": at, "is_whole": is_whole, "total": at - sent, **hops}

    def write(self, directory):
        """Write what had ended by the time of the summary, in one batch per instance and second."""
        batches = defaultdict(list)
        for span in sorted(self.spans, key=lambda span: span.end):
            if span.end - (self.offset_s if span.instance == "leader" else 0) <= UNTIL + 2:
                batches[span.instance, int(span.end)].append(span)
        (directory / "traces").mkdir()
        for (instance, _), spans in batches.items():
            with (directory / "traces" / f"{instance}.jsonl").open("a") as file:
                print(json.dumps(spans_to_otlp(spans)), file=file)


def percentile_ms(values, share):
    return 1000 * sorted(values)[math.ceil(round(share * len(values), 6)) - 1]


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.extended] * (seed >= 12)) for seed in range(80)]
)
@pytest.mark.extended
def test_summary_agrees_with_the_truth(seed, tmp_path):
    history = History(seed)
    history.write(tmp_path)
    summary = summarize(read_window(tmp_path, SINCE, UNTIL))
    found = summary.transactions

    waiting = [each["sent"] for each in history.truth if each["ended"] > UNTIL]
    # The last report is up to a second old, and has those that had waited for a second by then.
    assert sum(sent < UNTIL - 2.1 for sent in waiting) <= found.waiting <= sum(sent < UNTIL - 1 for sent in waiting)
    assert not found.waiting or found.longest_wait_ms == pytest.approx(1000 * (UNTIL - min(waiting)), abs=1)

    ended = [each for each in history.truth if SINCE <= each["ended"] <= UNTIL]
    assert (found.count, found.incomplete) == (len(ended), sum(not each["is_whole"] for each in ended))
    if not ended:
        return
    rows = {row.hop: row for row in (*found.hops, found.total)}
    for hop in ("total", "pool", "judge", "commit"):
        values = [each[hop] for each in ended]
        expected = percentile_ms(values, 0.5), percentile_ms(values, 0.99)
        is_guessed = history.offset_s and not history.is_offset_measured and hop != "total"
        assert (rows[hop].p50_ms, rows[hop].p99_ms) == pytest.approx(expected, abs=35 if is_guessed else 0.01), hop
    assert any("clock" in note for note in summary.notes) == bool(history.offset_s)
    if len(ended) > 1 and rows["total"].p99_ms > rows["total"].p50_ms + 1000:
        assert found.slowest.hop == "pool"
