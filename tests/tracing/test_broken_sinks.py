"""Components serve, count their drops and exit while the sinks of their telemetry are absent, slow, hung or full."""

import asyncio
import re
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack

import aiohttp
import pytest

from flashblocks.tracing.reader import read_files
from flashblocks.tracing.sink_queue import Sink, dropped
from flashblocks.tracing.tracer import create_tracer
from tests.fuzz.target import running_group
from tests.tracing.broken_sinks import CONDITIONS, broken_collector, broken_file, broken_stream

pytestmark = pytest.mark.extended

POLL_S = 0.1
TRACING_COMPONENTS = 8
CRASHING_PROGRAM = """
import logging, pathlib, sys, threading, warnings
from flashblocks.tracing.log_sinks import flush_logs
from flashblocks.tracing.logs import forward_standard_library, get_logger
from flashblocks.tracing.sink_queue import dropped

directory = pathlib.Path(sys.argv[1])
log = get_logger("a", 0, log_dir=directory, stderr=True)
forward_standard_library(log)
for _ in range(100):
    log.info("x" * 20_000)
    print("x" * 20_000, flush=True)
flush_logs(0.2)
(directory / "dropped").write_text(" ".join(sink for sink, count in dropped.items() if count))
logging.getLogger("library").error("from a library")
warnings.warn("from warnings")
thread = threading.Thread(target=int, args=["from a thread"])
thread.start()
thread.join()
type("Finalized", (), {"__del__": lambda _: int("from a finalizer")})()
log.error("the last line")
raise RuntimeError("uncaught")
"""
LAST_LINES = ("from a library", "from warnings", "from a thread", "from a finalizer", "the last line")


def crash(directory, output, redirection=""):
    command = ["sh", "-c", f'exec "$@" {redirection}', "sh", sys.executable, "-c", CRASHING_PROGRAM, directory]
    done = subprocess.run(command, stdout=output, stderr=output, text=True, check=False)
    assert done.returncode == 1
    return done


@pytest.mark.parametrize("condition", CONDITIONS)
def test_a_process_with_broken_streams_exits_and_leaves_its_last_lines_in_the_file(tmp_path, condition):
    with broken_stream(condition) as stream:
        crash(tmp_path, stream)
    logged = (tmp_path / "a-0.jsonl").read_text()
    assert [text for text in LAST_LINES if text not in logged] == []
    assert {"stdout", "stderr"} <= set((tmp_path / "dropped").read_text().split())


def test_a_process_without_streams_prints_into_no_other_file(tmp_path):
    crash(tmp_path, None, ">&- 2>&-")
    assert (tmp_path / "a-0.jsonl").read_text().count("the last line") == 1


@pytest.mark.parametrize("condition", CONDITIONS)
def test_a_process_with_a_broken_log_file_exits_and_leaves_its_last_lines_on_stderr(tmp_path, condition):
    with broken_file(tmp_path / "a-0.jsonl", condition):
        logged = crash(tmp_path, subprocess.PIPE).stderr
    assert [text for text in (*LAST_LINES, "RuntimeError: uncaught") if text not in logged] == []
    assert "log_file" in (tmp_path / "dropped").read_text()


@pytest.mark.parametrize("condition", CONDITIONS)
@pytest.mark.parametrize("protocol", ["http/protobuf", "grpc", "jaeger"])
def test_a_broken_collector_costs_one_thread_and_only_its_own_spans(tmp_path, monkeypatch, protocol, condition):
    monkeypatch.setattr("flashblocks.tracing.tracer.CLOSE_S_MAX", 0.05)
    before = dropped[Sink.COLLECTOR]
    with broken_collector(protocol, condition) as variables:
        others = set(threading.enumerate())
        tracer = create_tracer("conductor", "a", tmp_path, {**variables, "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "1"})
        for _ in range(200):
            tracer.record_standalone("block", 1.0, 2.0, {})
            tracer.flush_in_background()
        while len(read_files(tmp_path)) < 200:
            tracer.flush(POLL_S)
        threads = set(threading.enumerate()) - others
        assert len(threads) <= 3  # the file's, the collector's, and one of the gRPC server
        tracer.close()
    for thread in threads:
        thread.join()
    assert 0 < dropped[Sink.COLLECTOR] - before <= 200


def stalled_scraper(port):
    """Return a connection that asks for the metrics many times, and reads nothing."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    connection.connect(("127.0.0.1", port))
    connection.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n" * 20)
    return connection


async def seal_a_transfer(session, url):
    """Send a transaction, which passes through every component of the chain, and wait for its sealed block."""

    async def result_of(method, *params):
        while True:
            async with session.post(url, json={"jsonrpc": "2.0", "id": 1, "method": method, "params": params}) as reply:
                if result := (await reply.json()).get("result"):
                    return result
            await asyncio.sleep(POLL_S)

    account = (await result_of("eth_accounts"))[0]
    tx_hash = await result_of("eth_sendTransaction", {"from": account, "to": account, "gas": "0x5208"})
    number = int((await result_of("eth_getTransactionReceipt", tx_hash))["blockNumber"], 16)
    while int(await result_of("eth_blockNumber"), 16) < number:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def dropping_sinks(session, port):
    async with session.get(f"http://127.0.0.1:{port}/metrics") as response:
        return set(re.findall(r'flashblocks_telemetry_dropped_total\{sink="(\w+)"\} [1-9]', await response.text()))


def telemetry_files(directory):
    traces = directory.glob("*/*/traces")
    return [*directory.glob("logs/*"), *(path / f"{path.parts[-2]}-{path.parts[-3]}.jsonl" for path in traces)]


@pytest.mark.timeout(180)
@pytest.mark.parametrize("condition", CONDITIONS)
async def test_every_component_serves_while_all_sinks_are_broken(tmp_path, monkeypatch, condition):
    with broken_stream(condition) as stderr, broken_collector("http/protobuf", condition) as variables:
        for name, value in {**variables, "OTEL_BSP_MAX_QUEUE_SIZE": "4"}.items():
            monkeypatch.setenv(name, value)
        async with running_group(tmp_path, stderr=stderr) as group, aiohttp.ClientSession() as session:
            ports = {each.name: each.port for each in group.listening.rpc}
            url = f"http://127.0.0.1:{ports['rpc-node']}"
            files = telemetry_files(tmp_path)
            assert len(files) == 1 + TRACING_COMPONENTS
            with ExitStack() as faults:
                for path in files:
                    faults.enter_context(broken_file(path, condition))
                for port in (*ports.values(), *group.listening.streams.values()):
                    faults.enter_context(stalled_scraper(port))
                await seal_a_transfer(session, url)
                while not {"span_file", "collector"} <= await dropping_sinks(session, ports["conductor"]):
                    await seal_a_transfer(session, url)
            while not all(path.is_file() and path.stat().st_size for path in files):  # every file resumes
                await seal_a_transfer(session, url)
