"""Lists the sockets of a host that other hosts can reach."""

from collections.abc import Iterator

from tests.hosts.machine import Machine


def exposed_sockets(machine: Machine, kind: str = "--tcp") -> Iterator[tuple[str, int]]:
    """Yield (address, port) for each non-loopback listening socket. Wildcard addresses become `*`."""
    for line in machine.run("ss", "--no-header", "--listening", "--numeric", kind).stdout.splitlines():
        address, _, port = line.split()[3].rpartition(":")
        address = address.strip("[]").removeprefix("::ffff:").partition("%")[0]
        if not address.startswith("127.") and address != "::1":
            yield ("*" if address in ("0.0.0.0", "::", "*") else address), int(port)
