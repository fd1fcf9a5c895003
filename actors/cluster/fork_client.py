"""Stands in for the interpreter that Ray starts its Python programs with.

A worker: asks `fork_server.py` for a copy, and is gone; one that nobody forks for us in time is started the ordinary
way. Ray's two agents are of no use on one machine, and take 2 s of processor time each. But without them Ray ends
itself, so we take their places: we say that there are no such ports, as Ray's own agent does where its packages are
missing, and live as long as Ray.

Run with ``-I -S`` once per worker, so it imports next to nothing: the `socket` module alone takes as long as the bare
interpreter.
"""

import _socket
import os
import sys

SOCKET_VARIABLE = "FLASHBLOCKS_FORK_SOCKET"
FULL_RAY_VARIABLE = "FLASHBLOCKS_WHOLE_RAY"
"""Set where Ray gets its helpers after all."""
WORKER_PROGRAM = "default_worker.py"
AGENTS = {
    "/dashboard/agent.py": ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port"),
    "/runtime_env/agent/main.py": ("runtime_env_agent_port",),
}
"""Ray's agents, and the ports that each of them tells Ray by a file."""
NO_PORT = "-1"
PARENT_POLL_S = 1.0
RESPONSE_S_MAX = 20.0
LENGTH_BYTES = 4
DESCRIPTORS = (0, 1, 2)
FORKED = b"f"


def main(python: str, arguments: list[str]) -> None:
    """Have *arguments* run by a copy of the fork server, else by *python*; or take its place where nobody needs it."""
    path = os.environ.get(SOCKET_VARIABLE)
    if path and arguments and os.path.basename(arguments[0]) == WORKER_PROGRAM and _request_fork(path, arguments):
        return
    program = next((argument for argument in arguments if argument.endswith(".py")), "")
    if FULL_RAY_VARIABLE not in os.environ:
        for agent, ports in AGENTS.items():
            if program.endswith(agent):
                return _run_agent_stub(ports, arguments)
    os.execv(python, [python, *arguments])


def _run_agent_stub(ports: tuple[str, ...], arguments: list[str]) -> None:
    """Tell Ray that this agent serves nothing, and live until Ray's raylet, our parent, has ended."""
    import time

    parent = os.getppid()
    options = dict(argument[2:].partition("=")[::2] for argument in arguments if argument.startswith("--"))
    for port in ports:
        path = os.path.join(options["session-dir"], f"{port}_{options['node-id']}")
        with open(f"{path}.new", "w") as file:
            file.write(NO_PORT)
        os.replace(f"{path}.new", path)
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_S)


def _request_fork(path: str, arguments: list[str]) -> bool:
    """Have a worker forked. The request: its length; directory, number of arguments, these, and the environment."""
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
        return server.recv(1) == FORKED
    except OSError:
        return False
    finally:
        server.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
