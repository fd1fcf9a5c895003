"""The report that `Chain.checked` yields."""

from pathlib import Path

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.checking.evaluation import DrillResult, evaluate
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.result_store import REPORT_FILE, ResultStore
from flashblocks.chaos.reports.saved_traces import cache_traces
from flashblocks.chaos.reports.summary import format_result, named_traces


class Report:
    """The checker's findings. Reading one before the `checked` block has ended raises RuntimeError."""

    def __init__(self, history: list[HistoryEvent], data_dir: Path, *, is_multi_host: bool = False) -> None:
        self.history = history
        self.data_dir = data_dir
        self.started_at = time.time()
        self._is_multi_host = is_multi_host
        self._result: DrillResult | None = None

    def conclude(self) -> None:
        """Evaluate the history, which must be complete, and keep the traces that the report names."""
        self._result = evaluate(self.history)
        # One process records a failover. Of the other traces, this host may have only a part.
        traces = self._result.failovers if self._is_multi_host else [each for _, each in named_traces(self._result)]
        cache_traces(self.data_dir, [each.trace_id for each in traces], self.started_at)

    @property
    def is_ready(self) -> bool:
        """Whether the `checked` block has ended."""
        return self._result is not None

    @property
    def result(self) -> DrillResult:
        """Every figure, as `flashblocks drill run --json` prints it."""
        if self._result is None:
            raise RuntimeError("the report is not ready; read it after the `with` block")
        return self._result

    @property
    def passed(self) -> bool:
        """Whether every guarantee held, the stream behaved as expected, and no evidence is missing."""
        return self.result.verdict == "pass"

    @property
    def violations(self) -> list[str]:
        """A description of each violation."""
        return self.result.violations

    @property
    def warnings(self) -> list[str]:
        """A warning for each fault that was lifted before it could act, which makes the run inconclusive."""
        return self.result.warnings

    @property
    def at_stake(self) -> int:
        """The number of preconfirmed transactions that were unsealed at a failover, or else at a leader's fault."""
        return self.result.at_stake

    @property
    def lost(self) -> int:
        """The number of preconfirmed flashblocks and transactions that are missing from the sealed chain."""
        return self.result.lost

    @property
    def duplicates(self) -> int:
        """The number of times that a subscriber received a flashblock again."""
        return self.result.duplicates

    @property
    def gaps(self) -> int:
        """The number of times that a subscriber missed flashblocks without an announcement."""
        return self.result.gaps

    @property
    def gap_ms_max(self) -> float:
        """The longest time without a new flashblock, from the start of the block until the cluster had recovered."""
        return self.result.gap_ms_max

    def save(self, directory: str | Path) -> Path:
        """Save the history, the result and the HTML report in `directory`, and return the path of the report.

        The cluster's logs and traces are saved too, while it still has them.
        """
        store = ResultStore(Path(directory))
        store.save(self.result.drill, self.history, self.result)
        store.save_cluster_files(self.data_dir, self.started_at)
        path = store.directory / REPORT_FILE
        path.write_text(render_report([(self.result.drill, self.history, self.result)], {}, store.directory))
        return path

    def __repr__(self) -> str:
        return "<Report, still recording>" if self._result is None else format_result(self._result)
