"""Host names for tests of the HTTP proxy variables, which ask no name server."""

import os
import socket

import pytest

PUBLIC_NAME = "public.example"
"""It does not resolve, as on a network that only a proxy connects to the internet."""


@pytest.fixture
def own_names(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Remove the proxy variables, and return the addresses by name. No other name under `.example` resolves."""
    addresses: dict[str, str] = {}
    look_up = socket.getaddrinfo

    def resolve(host, *arguments, **options):
        if str(host).endswith(".example") and host not in addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(addresses.get(host, host), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr("flashblocks.http_proxy._direct_hosts", set())
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    return addresses
