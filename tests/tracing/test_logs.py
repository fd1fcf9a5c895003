"""Tests for structured logs: line format, levels and repeats."""

import asyncio
import logging
from pathlib import Path

import orjson
import pytest

from flashblocks.tracing.context import transaction_root
from flashblocks.tracing.log_repeats import LINES_PER_WINDOW_MAX, TRACEBACK_INTERVAL_S, WINDOW_S, RepeatLimiter
from flashblocks.tracing.log_sinks import flush_logs
from flashblocks.tracing.logs import LINE_BYTES_MAX, Logger, forward_standard_library, get_logger, set_level


def lines(path: Path) -> list[dict[str, object]]:
    flush_logs(60)
    return [orjson.loads(line) for line in path.read_bytes().splitlines()]


def test_a_line_names_component_group_level_and_time(tmp_path: Path) -> None:
    log = get_logger("conductor", 3, log_dir=tmp_path)
    log.info("epoch claimed", epoch=7, block_hash=b"\xab\xcd", where=Path("/x"))
    (line,) = lines(tmp_path / "conductor-3.jsonl")
    assert line.pop("time")
    assert line == {
        "component": "conductor",
        "group": 3,
        "level": "info",
        "event": "epoch claimed",
        "epoch": 7,
        "block_hash": "0xabcd",
        "where": "/x",
    }


def test_lower_levels_are_left_out(tmp_path: Path) -> None:
    log = get_logger("builder", 0, log_dir=tmp_path, level="warning")
    log.info("not this")
    log.warning("this")
    assert [line["event"] for line in lines(tmp_path / "builder-0.jsonl")] == ["this"]


def test_traceparent_is_logged_as_trace_id(tmp_path: Path) -> None:
    log = get_logger("conductor", 0, log_dir=tmp_path)
    root = transaction_root(b"\1" * 32)
    log.info("one", traceparent=root.traceparent)
    log.info("two", traceparent=f"{root.traceparent} {'ab' * 32}")
    log.info("three", traceparent="")
    logged = lines(tmp_path / "conductor-0.jsonl")
    assert [line.get("trace_id") for line in logged] == [f"{root.trace_id:032x}"] * 2 + [None]
    assert not any("traceparent" in line for line in logged)


def test_the_level_of_a_running_component_can_be_changed(tmp_path: Path) -> None:
    log = get_logger("builder", 0, log_dir=tmp_path)
    other = get_logger("op-node", 0, log_dir=tmp_path)
    bound = log.bind(block=7)
    for level in ("info", "debug", "error", "info"):
        set_level(log, level)
        for logger in (log, bound, other):
            logger.debug(f"debug at {level}")
            logger.warning(f"warning at {level}")
    logged = [line["event"] for line in lines(tmp_path / "builder-0.jsonl")]
    assert logged == [
        *["warning at info"] * 2,
        *["debug at debug", "warning at debug"] * 2,
        *["warning at info"] * 2,
    ]
    assert [line["event"] for line in lines(tmp_path / "op-node-0.jsonl")] == [
        f"warning at {level}" for level in ("info", "debug", "error", "info")
    ]


def test_exceptions_include_traceback(tmp_path: Path) -> None:
    log = get_logger("builder", 0, log_dir=tmp_path)
    try:
        raise ValueError("the reason")
    except ValueError:
        log.error("failed", exc_info=True)
    assert "ValueError: the reason" in str(lines(tmp_path / "builder-0.jsonl")[0]["exception"])


def test_an_existing_file_is_continued(tmp_path: Path) -> None:
    get_logger("a", 0, log_dir=tmp_path).info("one")
    get_logger("a", 0, log_dir=tmp_path).info("two")
    assert [line["event"] for line in lines(tmp_path / "a-0.jsonl")] == ["one", "two"]


def test_logs_to_stderr_when_requested(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    get_logger("a", 0, log_dir=tmp_path, stderr=True).info("both")
    get_logger("b", 0).info("only stderr")
    flush_logs(60)
    written = [orjson.loads(line)["event"] for line in capfdbinary.readouterr().err.splitlines()]
    assert written == ["both", "only stderr"]
    assert [line["event"] for line in lines(tmp_path / "a-0.jsonl")] == ["both"]


def test_standard_library_warnings_are_forwarded(tmp_path: Path) -> None:
    root = logging.getLogger()
    before = root.handlers
    level = root.level
    try:
        forward_standard_library(get_logger("a", 0, log_dir=tmp_path))
        logging.getLogger("aiohttp.server").error("broken %s", "pipe")
        logging.getLogger("asyncio").info("nobody cares")
        asyncio.run(asyncio.sleep(0))
    finally:
        root.handlers = before
        root.setLevel(level)
    (line,) = lines(tmp_path / "a-0.jsonl")
    assert (line["event"], line["logger"], line["level"]) == ("broken pipe", "aiohttp.server", "error")


def test_transaction_log_line_includes_trace_id(tmp_path: Path) -> None:
    log = get_logger("builder", 0, log_dir=tmp_path)
    log.info("transaction dropped", tx="0x" + "ab" * 32)
    log.info("something else", tx="0xab")
    logged, other = lines(tmp_path / "builder-0.jsonl")
    assert logged["trace_id"] == f"{transaction_root(bytes.fromhex('ab' * 32)).trace_id:032x}"
    assert "trace_id" not in other


def test_collector_warnings_are_limited_to_one_per_minute(tmp_path: Path) -> None:
    (handler,) = forwarding_handlers(get_logger("a", 0, log_dir=tmp_path))
    for at in (1000.0, 1010.0, 1059.0, 1061.0):
        record = logging.LogRecord("opentelemetry.exporter.x", logging.WARNING, "", 0, "gone at %d", (int(at),), None)
        record.created = at
        handler.handle(record)
    assert [line["event"] for line in lines(tmp_path / "a-0.jsonl")] == ["gone at 1000", "gone at 1061"]


def forwarding_handlers(logger: Logger) -> list[logging.Handler]:
    root = logging.getLogger()
    before = root.handlers
    level = root.level
    try:
        forward_standard_library(logger)
        return root.handlers
    finally:
        root.handlers = before
        root.setLevel(level)


def test_long_values_are_truncated_and_invalid_utf8_is_escaped(tmp_path: Path) -> None:
    log = get_logger("builder", 0, log_dir=tmp_path)
    log.info("asked", method="m" * 10**6, params=["x" * 10**6], number=7)
    log.info("a header", value="\udcff")
    path = tmp_path / "builder-0.jsonl"
    long, broken = lines(path)
    assert len(path.read_bytes()) < LINE_BYTES_MAX
    assert (long["event"], long["number"]) == ("asked", 7)
    assert str(long["method"]).startswith("mmm")
    assert broken["value"] == "\\udcff"


def test_values_that_cannot_be_encoded_do_not_raise(tmp_path: Path) -> None:
    log = get_logger("a", 0, log_dir=tmp_path)
    log.info("paid", wei=10**30, tx="z" * 66)
    (handler,) = forwarding_handlers(log)
    handler.handle(logging.LogRecord("library", logging.ERROR, "", 0, "%d", ("text",), None))
    paid, library = lines(tmp_path / "a-0.jsonl")
    assert (paid["wei"], library["event"]) == (str(10**30), "%d")


def test_unwritable_log_is_reported_once_and_resumes(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "logs").touch()
    log = get_logger("a", 0, log_dir=tmp_path / "logs")
    for _ in range(3):
        log.info("lost")
        flush_logs(60)
    assert capfd.readouterr().err.count(f"cannot write the log {tmp_path}") == 1
    (tmp_path / "logs").unlink()
    log.info("kept")
    assert [line["event"] for line in lines(tmp_path / "logs" / "a-0.jsonl")] == ["kept"]


def test_a_lasting_failure_logs_few_lines_and_hides_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("flashblocks.tracing.logs.RepeatLimiter", lambda: RepeatLimiter(lambda: now))
    log = get_logger("a", 0, log_dir=tmp_path)

    def fail(error: Exception) -> None:
        try:
            raise error
        except Exception:
            log.error(f"failed: {error}", exc_info=True)

    for number in range(LINES_PER_WINDOW_MAX + 50):
        fail(OSError("x" * number))
        log.warning(f"peer 0x{number:x} left")
        log.info("block")
    logged = lines(tmp_path / "a-0.jsonl")
    counts = [sum(line["level"] == level for line in logged) for level in ("error", "warning", "info")]
    assert counts == [LINES_PER_WINDOW_MAX, LINES_PER_WINDOW_MAX, LINES_PER_WINDOW_MAX + 50]
    assert str(logged).count("Traceback") == 1

    fail(KeyError("another"))
    now = WINDOW_S
    fail(OSError("still"))
    now = TRACEBACK_INTERVAL_S
    fail(OSError("much later"))
    other, still, later = lines(tmp_path / "a-0.jsonl")[len(logged) :]
    assert (still["error"], still["suppressed"]) == ("OSError: still", 50)
    assert "Traceback" in str(other) and "Traceback" in str(later) and "suppressed" not in later
