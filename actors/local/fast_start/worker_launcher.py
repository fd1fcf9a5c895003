"""Replacement for the Python interpreter with which Ray starts its workers and agents.

For a worker, this program requests a process from `worker_server.py` and exits. If none starts in time, it starts the
worker normally.

Ray's two agents are unused on one machine and cost 2 s of CPU time each, but Ray shuts down without them. This program
therefore acts as a stub for them, and runs as long as Ray does. For the dashboard agent, it reports no ports, as Ray's
own agent does when its packages are missing. It becomes the real runtime-environment agent when Ray first connects to
that, for example to start an actor from another installation.

It runs with ``-I -S`` once per worker and imports almost nothing: importing `socket` alone takes as long as starting
the bare interpreter.
"""

import _socket
import os
import sys

SOCKET_VARIABLE = "FLASHBLOCKS_FORK_SOCKET"
WORKER_PROGRAM = "default_worker.py"
SETUP_PROGRAM = "setup_worker.py"  # precedes the worker program if the actor has a runtime environment
DASHBOARD_AGENT = "/dashboard/agent.py"
DASHBOARD_AGENT_PORTS = ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port")
RUNTIME_ENV_AGENT = "/runtime_env/agent/main.py"
RUNTIME_ENV_AGENT_PORT = "runtime_env_agent_port"
LOOPBACK = "127.0.0.1"
NO_PORT = "-1"
PARENT_POLL_S = 1.0
RESPONSE_S_MAX = 20.0
LENGTH_BYTES = 4
DESCRIPTORS = (0, 1, 2)
STARTED = b"f"


def main(python: str, arguments: list[str]) -> None:
    """Run *arguments* in a child of the worker server, as an agent stub, or else with the interpreter *python*."""
    path = os.environ.get(SOCKET_VARIABLE)
    is_worker = bool(arguments) and os.path.basename(arguments[0]) in (WORKER_PROGRAM, SETUP_PROGRAM)
    if path and is_worker and _request_worker(path, arguments):
        return
    program = next((argument for argument in arguments if argument.endswith(".py")), "")
    options = dict(argument[2:].partition("=")[::2] for argument in arguments if argument.startswith("--"))
    if {"session-dir", "node-id"} <= options.keys():
        if program.endswith(DASHBOARD_AGENT):
            return _run_dashboard_agent_stub(options)
        if program.endswith(RUNTIME_ENV_AGENT):
            port = _wait_until_needed(options)
            if port is None:
                return
            arguments = [*arguments, f"--runtime-env-agent-port={port}"]
    os.execv(python, [python, *arguments])


def _run_dashboard_agent_stub(options: dict[str, str]) -> None:
    """Report to Ray that this agent has no ports, then wait until the parent process (the raylet) exits."""
    import time

    parent = os.getppid()
    for name in DASHBOARD_AGENT_PORTS:
        _report_port(name, NO_PORT, options)
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_S)


def _wait_until_needed(options: dict[str, str]) -> int | None:
    """Listen in place of the runtime-environment agent. Return the port once Ray connects, or None if Ray exits.

    The connection is dropped, and Ray retries it until the real agent listens.
    """
    import select

    parent = os.getppid()
    listener = _socket.socket(_socket.AF_INET, _socket.SOCK_STREAM)
    try:
        listener.bind((LOOPBACK, 0))
        listener.listen()
        port: int = listener.getsockname()[1]
        _report_port(RUNTIME_ENV_AGENT_PORT, str(port), options)
        while os.getppid() == parent:
            if select.select([listener], [], [], PARENT_POLL_S)[0]:
                return port
        return None
    finally:
        listener.close()


def _report_port(name: str, port: str, options: dict[str, str]) -> None:
    path = os.path.join(options["session-dir"], f"{name}_{options['node-id']}")
    with open(f"{path}.new", "w") as file:
        file.write(port)
    os.replace(f"{path}.new", path)


def _request_worker(path: str, arguments: list[str]) -> bool:
    """Request a worker from the server at *path* and return whether it was started.

    The request is a length prefix, then the working directory, argument count, arguments and environment, separated by
    NUL.
    """
    parts = [os.getcwd(), str(len(arguments)), *arguments, *(f"{name}={value}" for name, value in os.environ.items())]
    content = os.fsencode("\0".join(parts))
    head = len(content).to_bytes(LENGTH_BYTES, "big")
    descriptors = b"".join(number.to_bytes(4, sys.byteorder) for number in DESCRIPTORS)
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    try:
        server.settimeout(RESPONSE_S_MAX)
        server.connect(path)
        server.sendmsg([head], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, descriptors)])
        server.sendall(content)
        return server.recv(1) == STARTED
    except OSError:
        return False
    finally:
        server.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
