"""HTTP to a fork's endpoints. A public one is reached through the proxy of HTTP_PROXY, HTTPS_PROXY and NO_PROXY."""

import os
import time
from email.utils import parsedate_to_datetime
from typing import Final

import aiohttp

from flashblocks.fork.failures import Failure, FailureKind, HttpResponse
from flashblocks.proxy_choice import UnusableProxy, proxy_for
from flashblocks.wire.urls import split_credentials

RESPONSE_S_MAX: Final = 20.0
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024


class HttpTransport:
    """Posts JSON. Redirects are not followed, because they would hand the API key to another host."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def post(self, url: str, body: bytes) -> HttpResponse | Failure:
        """Return the response, or why there is none. Exceptions are not quoted, because they contain the URL."""
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=RESPONSE_S_MAX)
            self._session = aiohttp.ClientSession(timeout=timeout, headers={"Content-Type": "application/json"})
        session = self._session
        url, credentials = split_credentials(url)
        try:
            async with session.post(
                url, data=body, headers=credentials, proxy=proxy_for(url), allow_redirects=False
            ) as response:
                raw = bytearray()
                async for chunk in response.content.iter_any():
                    raw += chunk
                    if len(raw) > RESPONSE_BYTES_MAX:
                        return Failure(FailureKind.CALL_FAILED, f"the response exceeds {RESPONSE_BYTES_MAX >> 20} MiB")
        except TimeoutError:
            return Failure(FailureKind.DOWN, f"no response within {RESPONSE_S_MAX:.0f} s")
        except UnusableProxy as error:
            return Failure(FailureKind.UNREACHABLE, str(error))
        except aiohttp.ClientConnectorError as error:
            return Failure(FailureKind.UNREACHABLE, _connection_problem(error))
        except aiohttp.ClientHttpProxyError as error:
            return Failure(FailureKind.UNREACHABLE, f"the proxy in HTTPS_PROXY answered HTTP {error.status}")
        except (aiohttp.ClientError, OSError, ValueError) as error:
            return Failure(FailureKind.DOWN, type(error).__name__)
        return HttpResponse(response.status, bytes(raw), _parse_retry_after(response.headers.get("Retry-After", "")))


def _connection_problem(error: aiohttp.ClientConnectorError) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        reason = getattr(error.certificate_error, "verify_message", "invalid")
        return f"its TLS certificate is not trusted: {reason}; SSL_CERT_FILE names other authorities to trust"
    if isinstance(error, aiohttp.ClientSSLError):
        return "the TLS handshake failed; does the endpoint use http://?"
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return f"cannot resolve {error.host}"
    reason = os.strerror(error.errno) if error.errno else "connection failed"
    is_proxy = isinstance(error, aiohttp.ClientProxyConnectionError)
    return f"proxy {error.host}:{error.port}: {reason}" if is_proxy else reason


def _parse_retry_after(header: str) -> float:
    """Return the seconds that a Retry-After header asks for, as a number or a date, or 0."""
    try:
        return (
            float(header)
            if header.replace(".", "", 1).isdecimal()
            else max(0.0, parsedate_to_datetime(header).timestamp() - time.time())
        )
    except ValueError, OverflowError:
        return 0.0
