"""The text form of a socket address: `HOST:PORT`, with an IPv6 host in brackets."""

PORT_MAX = 65_535
WILDCARDS = ("::", "0.0.0.0")


def split_host_port(address: str) -> tuple[str, int]:
    """Return the host, without brackets and possibly empty, and the port. Raise ValueError if there is no port."""
    host, _, port = address.rpartition(":")
    if not (port.isascii() and port.isdigit() and int(port) <= PORT_MAX):
        raise ValueError(f"{address!r} is not host:port")
    return host.strip("[]"), int(port)


def is_dual_stack(host: str) -> bool:
    """Return whether a listening address is a spelling of `::`, which stands for every address of both IP versions."""
    return "::" in host and not host.strip("[]:0")
