"""The chaos API keeps to the host's clock, whatever a test does to Python's."""

import base64
import contextlib
import http.server
import json
import threading
import time
from unittest import mock

import freezegun
import pytest
import time_machine

from flashblocks.actors.component.fault_times import FILE_PREFIX, record_fault
from flashblocks.chaos.api import ClusterError
from flashblocks.chaos.target import DrillTarget
from flashblocks.wire.jwt import TOKEN_REUSE_S, is_one_time
from tests.chaos.scripted_cluster import TICK_S, NotedFault, scripted_chain

DAY_S = 86_400
HOLD_S = 0.02


@pytest.fixture(
    params=[
        pytest.param(lambda: mock.patch("time.time", lambda real=time.time: real() + DAY_S), id="moved"),
        pytest.param(lambda: mock.patch("time.time", return_value=1.0), id="stopped"),
        pytest.param(lambda: mock.patch("time.monotonic", return_value=1.0), id="monotonic"),
        pytest.param(lambda: mock.patch("time.sleep", side_effect=AssertionError), id="sleep"),
        pytest.param(lambda: time_machine.travel(DAY_S, tick=False), id="time-machine"),
        pytest.param(lambda: freezegun.freeze_time("2001-01-01"), id="freezegun", marks=pytest.mark.extended),
        pytest.param(lambda: freezegun.freeze_time("2201-01-01", tick=True), id="ticking", marks=pytest.mark.extended),
    ]
)
def mocked_clock(request):
    return request.param


@pytest.fixture
def chain(target, monkeypatch):
    with scripted_chain(target.endpoints_path, monkeypatch) as chain:
        yield chain


@pytest.mark.parametrize("is_inside", [False, True], ids=["around", "inside"])
def test_report_and_span_have_the_real_times(chain, mocked_clock, is_inside):
    clocks = [mocked_clock(), contextlib.nullcontext()]
    began = time.time()
    with clocks[is_inside], chain.checked() as report, clocks[not is_inside]:
        chain.inject(NotedFault(), seconds=HOLD_S).wait()
        chain.wait_until_healthy()
    ended = time.time()
    (span,) = chain.target.fault_reporter
    times = [report.started_at, span.start, span.end, *(each.at for each in report.history if hasattr(each, "at"))]
    assert began <= min(times) and max(times) <= ended
    assert not report.violations and span.end - span.start >= HOLD_S


def test_waits_time_out(chain, mocked_clock):
    with mocked_clock():
        with pytest.raises(ClusterError, match="still leads"):
            chain.leader(TICK_S * 20, other_than="sequencer-0")
        chain.target.silent_until = float("inf")
        with pytest.raises(ClusterError, match="not healthy"):
            chain.wait_until_healthy(0)


def test_failover_trace_gets_the_real_time_of_its_fault(mocked_clock, tmp_path):
    began = time.monotonic()
    with mocked_clock():
        record_fault(tmp_path, "sequencer-0")
    assert began <= float((tmp_path / f"{FILE_PREFIX}sequencer-0").read_text()) <= time.monotonic()


def test_plain_token_is_issued_at_the_real_time(chain, mocked_clock, tmp_path):
    claims = []

    class UpstreamProgram(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            if is_one_time(self.headers["authorization"]):
                self.wfile.write(b"HTTP/1.0 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
                return
            claims.append(json.loads(base64.urlsafe_b64decode(self.headers["authorization"].split(".")[1] + "==")))
            self.wfile.write(b'HTTP/1.1 200 OK\r\nContent-Length: 17\r\n\r\n{"result": "0x1"}')

    secret = tmp_path / "secret"
    secret.write_text("11" * 32)
    target = DrillTarget(chain.target.endpoints_path, secret)
    with http.server.HTTPServer(("127.0.0.1", 0), UpstreamProgram) as server:
        serving = threading.Thread(target=lambda: [server.handle_request() for _ in range(2)])
        serving.start()
        began = time.time() - TOKEN_REUSE_S
        with mocked_clock():
            client = target.client(f"http://127.0.0.1:{server.server_port}")
            chain.loop.run(client.call("conductor_pause", timeout_s=60))
        serving.join()
        chain.loop.run(target.close())
    assert began <= claims[0]["iat"] <= time.time()
