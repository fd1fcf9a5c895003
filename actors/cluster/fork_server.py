"""One warmed-up interpreter from which Ray's workers are forked.

Starting 29 Python workers one by one costs 0.9 s of processor time each – importing Ray, the web server, the EVM –,
which is 13 s on two cores.  This process imports all of it once; whenever Ray starts a worker, `fork_client`
hands over its arguments, environment and descriptors, and a copy of this process goes on as that worker: 0.06 s, and
the imported code is shared memory.  A killed actor is back sooner for the same reason.

    python -P -m flashblocks.actors.cluster.fork_server SOCKET MODULE[:FUNCTION] …

Ray itself is imported at the first request, with that request's environment: it reads RAY_… names once, when it is
imported.  A later request whose RAY_… environment says something else is declined; the client then starts a worker
the ordinary way, as it does when this process is gone.
"""

from __future__ import annotations

import array
import ctypes
import gc
import importlib
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import CodeType, ModuleType

import msgspec

from flashblocks.actors.cluster.ray_actor import skip_unneeded_imports
from flashblocks.actors.cluster.ray_environment import disable_serialization_addons

WAITING_CLIENTS_MAX = 128
LENGTH_BYTES = 4
REQUEST_BYTES_MAX = 1024 * 1024
DESCRIPTORS = 3  # stdin, stdout, stderr
REQUEST_S_MAX = 5.0
FORKED = b"f"
PYTHON_GAP_SIZES, C_GAP_SIZES = range(16, 513, 16), (4_000, 1_000, 520, 200, 100, 40, 24)  # bytes
GAP_BYTES_EACH = 128 * 1024

# A worker that is started ahead of any job carries the nil job and is given one later; ours are all of one job.
RAY_NAMES_THAT_MAY_DIFFER = frozenset({"RAY_JOB_ID"})

RAY_DEPENDENCIES = ("google.protobuf.json_format", "filelock", "jsonschema", "requests", "yaml")
"""What Ray imports of others: a good half of the time that its own import would take at the first request."""
RAY_MODULES = (
    "ray",
    "ray.actor",
    "ray._common.usage.usage_lib",
    "ray._private.node",
    "ray._private.parameter",
    "ray._private.runtime_env.setup_hook",
    "ray._private.async_compat",
)


class ForkRequest(msgspec.Struct, frozen=True):
    """What a worker's process would have been started with."""

    arguments: list[str]
    environment: dict[str, str]
    directory: str


class ForkServer:
    """Accepts requests one after another; `serve` returns in the forked child only."""

    def __init__(self, path: Path) -> None:
        self._programs: dict[str, CodeType] = {}
        self._ray_environment: dict[str, str] | None = None
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listener.bind(str(path))
        self._listener.listen(WAITING_CLIENTS_MAX)

    def serve(self) -> Sequence[str]:
        """Fork for every request; returns the worker's arguments in the child."""
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel collects the dead
        while True:
            client, _ = self._listener.accept()
            with client:
                client.settimeout(REQUEST_S_MAX)
                try:
                    request, descriptors = _receive_request(client)
                    self.compiled_program(request.arguments[0])
                except (OSError, ValueError):
                    continue
                if self._accepts_environment(request.environment) and _is_waiting(client) and os.fork() == 0:
                    self._listener.close()
                    _become_worker(request, descriptors)
                    client.sendall(FORKED)
                    return request.arguments
                for descriptor in descriptors:
                    os.close(descriptor)

    def compiled_program(self, path: str) -> CodeType:
        """Ray's worker program, compiled before its first copy is made."""
        if path not in self._programs:
            self._programs[path] = compile(Path(path).read_bytes(), path, "exec")
        return self._programs[path]

    def _accepts_environment(self, environment: Mapping[str, str]) -> bool:
        """Whether a worker with this environment can be a copy of us; the first one decides what Ray reads."""
        wanted = {
            name: value
            for name, value in environment.items()
            if name.startswith("RAY_") and name not in RAY_NAMES_THAT_MAY_DIFFER
        }
        if self._ray_environment is None:
            self._ray_environment = wanted
            os.environ.clear()
            os.environ.update(environment)
            _import_ray()
        return wanted == self._ray_environment


def _receive_request(client: socket.socket) -> tuple[ForkRequest, list[int]]:
    """One request and its descriptors; raises OSError or ValueError for a client that is cut off or not ours."""
    head, ancillary, _, _ = client.recvmsg(LENGTH_BYTES, socket.CMSG_SPACE(DESCRIPTORS * array.array("i").itemsize))
    descriptors = array.array("i")
    for level, kind, content in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            descriptors.frombytes(content)
    length = int.from_bytes(head, "big")
    if len(head) != LENGTH_BYTES or len(descriptors) != DESCRIPTORS or length > REQUEST_BYTES_MAX:
        raise ValueError("not a request")
    content = b""
    while len(content) < length:
        part = client.recv(length - len(content))
        if not part:
            raise ValueError("cut off")
        content += part
    return _parse_request(content), list(descriptors)


def _parse_request(content: bytes) -> ForkRequest:
    """The request as `fork_client` writes it; raises ValueError for what is none."""
    directory, number, *rest = os.fsdecode(content).split("\0")
    environment = dict(each.split("=", 1) for each in rest[int(number) :])
    return ForkRequest(rest[: int(number)], environment, directory)


def _is_waiting(client: socket.socket) -> bool:
    """Whether the client still waits: one that gave up has started its worker by itself."""
    client.setblocking(False)
    try:
        return client.recv(1, socket.MSG_PEEK) != b""
    except BlockingIOError:
        return True
    except OSError:
        return False
    finally:
        client.settimeout(REQUEST_S_MAX)


def _become_worker(request: ForkRequest, descriptors: Sequence[int]) -> None:
    """In the child: take the place of the process Ray started."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(request.environment)
    os.chdir(request.directory)


def _preload(name: str) -> None:
    """Import ``module``, or call ``module:function``."""
    module, _, function = name.partition(":")
    imported = importlib.import_module(module)
    if function:
        getattr(imported, function)()


def _import_ray() -> None:
    """What Ray's default worker imports before it has connected."""
    for name in RAY_MODULES:
        importlib.import_module(name)
    disable_serialization_addons()
    _freeze_gc()
    _fill_heap_gaps()


def _freeze_gc() -> None:
    """Put all that exists out of the collector's reach, so that collections in children do not copy its pages."""
    gc.collect()
    gc.freeze()


def _fill_heap_gaps() -> None:
    """Use up the small gaps that the imports left in the heaps, for good.

    A child would put its first objects there, and copy a whole shared page for each: 1 MB in each of thirty.
    """
    for allocate, sizes in (
        (ctypes.pythonapi.PyObject_Malloc, PYTHON_GAP_SIZES),
        (ctypes.CDLL(None).malloc, C_GAP_SIZES),
    ):
        for size in sizes:
            for _ in range(GAP_BYTES_EACH // max(size, 32)):
                allocate(ctypes.c_size_t(size))


def main(arguments: Sequence[str]) -> None:
    """Import, serve, and – in a child – run the worker's program."""
    path, modules = Path(arguments[0]), arguments[1:]
    skip_unneeded_imports()
    server = ForkServer(path)  # clients may come while we import: they wait
    for name in modules:
        _preload(name)
    with suppress(ImportError):
        for name in RAY_DEPENDENCIES:
            importlib.import_module(name)
    _freeze_gc()
    worker = list(server.serve())
    sys.argv = worker
    sys.path.insert(0, os.path.dirname(worker[0]))  # as the interpreter does for a script
    module = sys.modules["__main__"] = ModuleType("__main__")
    module.__file__ = worker[0]
    exec(server.compiled_program(worker[0]), module.__dict__)  # as `runpy` does, but compiled once for all


if __name__ == "__main__":
    main(sys.argv[1:])
