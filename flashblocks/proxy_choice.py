"""Chooses the HTTP proxy for a URL, from the proxy variables and the exemptions of `http_proxy`."""

import asyncio
import urllib.request
from contextlib import suppress
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from flashblocks.http_proxy import add_host_if_private, bypasses_proxy

VARIABLES_BY_SCHEME = {
    "http": ("http",),
    "https": ("https",),
    "ws": ("ws", "https", "http"),
    "wss": ("wss", "https"),
    "grpc": ("grpc", "https", "http"),
}
"""The variables that apply to a URL, without `_proxy`. The first one that is set wins, and ALL_PROXY comes last."""
HTTP_SCHEMES = ("http", "https")
SOCKS_SCHEMES = ("socks4", "socks4a", "socks5", "socks5h")
TLS_SCHEMES = ("https", "wss")


class UnusableProxy(OSError):
    """A proxy variable cannot be used. The message omits its value, which may contain a password."""


def proxy_for(url: str) -> str | None:
    """Return the URL of the proxy through which to reach *url*, or None.

    Raises:
        UnusableProxy: If the variable that applies is malformed.
    """
    variable = _variable_for(url)
    return None if variable is None or bypasses_proxy(url) else _parse_proxy(variable)


async def internal_proxy_for(url: str) -> str | None:
    """Return `proxy_for` for a component's connection, or one with a JWT.

    A proxy must not read those, so they use one only under TLS, which no component serves itself.
    """
    if url.partition(":")[0].lower() not in TLS_SCHEMES or _variable_for(url) is None:
        return None
    await asyncio.to_thread(add_host_if_private, url)
    return proxy_for(url)


def _variable_for(url: str) -> str | None:
    scheme = url.partition(":")[0].lower()
    proxies = urllib.request.getproxies_environment()
    names = [name for name in VARIABLES_BY_SCHEME.get(scheme, ()) if name in proxies]
    if "all" in proxies and not proxies["all"].startswith(SOCKS_SCHEMES):  # SOCKS needs packages that we do not install
        names.append("all")
    return names[0] if names and not _is_in_no_proxy(url, proxies.get("no", "")) else None


def _is_in_no_proxy(url: str, no_proxy: str) -> bool:
    with suppress(ValueError):  # the client reports a malformed URL
        parts = urlsplit(url)
        for entry in no_proxy.split(","):
            with suppress(ValueError):  # urllib knows only names
                if ip_address(parts.hostname or "") in ip_network(entry.strip(), strict=False):
                    return True
        return bool(urllib.request.proxy_bypass(parts.netloc.rpartition("@")[2]))
    return True


def _parse_proxy(variable: str) -> str:
    text = urllib.request.getproxies_environment()[variable].strip()
    proxy = text if "://" in text else f"http://{text}"
    with suppress(ValueError):
        parts = urlsplit(proxy)
        has_host = parts.hostname and parts.port != 0 and "@" not in parts.path + parts.query + parts.fragment
        if has_host and parts.scheme in (*HTTP_SCHEMES, *SOCKS_SCHEMES):
            return f"{parts.scheme}://{parts.netloc}"
    raise UnusableProxy(
        f"{variable.upper()}_PROXY is not a URL such as http://HOST:PORT; percent-encode any / ? # in its password"
    )
