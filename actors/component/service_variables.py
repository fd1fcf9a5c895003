"""The environment variables with which Kubernetes tells every pod about every Service in its namespace.

They start with the Service's name, so those of `op-conductor-rpc` include `OP_CONDUCTOR_RPC_PORT=tcp://10.0.0.9:8547`.
"""

import re

_LINK = re.compile(r"(tcp|udp|sctp)://\S+:\d+")
_DETAIL = re.compile(r"_SERVICE_(HOST|PORT(_\w+)?)$|_PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?$")


def is_service_link(name: str, value: str) -> bool:
    """Return whether a variable is a Service's `NAME_PORT`, which programs mistake for the number of their own port."""
    return name.endswith("_PORT") and _LINK.fullmatch(value) is not None


def is_service_variable(name: str, value: str) -> bool:
    """Return whether a variable is any of those that describe a Service."""
    return is_service_link(name, value) or _DETAIL.search(name) is not None
