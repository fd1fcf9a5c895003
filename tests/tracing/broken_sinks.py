"""Files, streams and collectors that are absent, slow, hung or full."""

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from flashblocks.tracing.collector_variables import JAEGER_V1_VARIABLE
from tests.tracing.http_server import serving

CONDITIONS = ("absent", "slow", "hung", "full")
SLOW_S = 0.5
PAGE_BYTES = 4096


@contextmanager
def _clogged(reader, writer, condition):
    """Fill a pipe, and read a page now and then if it is only slow. Close both ends afterwards."""
    ended = threading.Event()

    def read_slowly():
        while condition == "slow" and not ended.wait(SLOW_S):
            with suppress(BlockingIOError):
                os.read(reader, PAGE_BYTES)

    with suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n" * PAGE_BYTES)
    os.set_blocking(writer, True)
    thread = threading.Thread(target=read_slowly)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        os.close(reader)
        os.close(writer)


@contextmanager
def broken_stream(condition):
    """Yield a descriptor for a child's stdout or stderr."""
    if condition == "full":
        with open("/dev/full", "wb") as full:
            yield full.fileno()
        return
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    if condition == "absent":
        os.close(reader)
    with open(writer, "wb") if condition == "absent" else _clogged(reader, writer, condition):
        yield writer


@contextmanager
def broken_file(path, condition):
    """Replace the file at `path`. A named pipe stands in for a slow or hung disk."""
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name("new")
    if condition in ("absent", "full"):
        new.symlink_to("/dev/full" if condition == "full" else path.with_name("unmounted") / "file")
        new.replace(path)
        yield
    else:
        os.mkfifo(new)
        with _clogged(*(os.open(new, mode | os.O_NONBLOCK) for mode in (os.O_RDONLY, os.O_WRONLY)), condition):
            new.replace(path)
            yield
    path.unlink()


@contextmanager
def broken_collector(protocol, condition):
    """Yield the environment variables for a collector of `protocol`: "http/protobuf", "grpc" or "jaeger"."""
    responding = _grpc_server if protocol == "grpc" else _http_server
    server = _silent_server if condition in ("absent", "hung") else responding
    with server(condition) as url:
        if protocol == "jaeger":
            yield {JAEGER_V1_VARIABLE: url}
        else:
            yield {"OTEL_EXPORTER_OTLP_ENDPOINT": url, "OTEL_EXPORTER_OTLP_PROTOCOL": protocol}


@contextmanager
def _silent_server(condition):
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if condition == "hung":
            listener.listen()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def _http_server(condition):
    def respond(_path, _body):
        if condition == "full":
            return 503, b""
        time.sleep(SLOW_S)
        return 200, b""

    return serving(respond)


@contextmanager
def _grpc_server(condition):
    import grpc

    def export(_request, context):
        if condition == "full":
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "full")
        time.sleep(SLOW_S)
        return b""

    methods = {"Export": grpc.unary_unary_rpc_method_handler(export)}
    service = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.stop(0).wait()
