"""The `requests` session for blocking HTTP. Import it where it is first needed, because that takes 0.1 s."""

import os
import ssl
from functools import cached_property
from typing import Any

from requests import PreparedRequest, Response, Session
from requests.adapters import HTTPAdapter

from flashblocks.proxy_choice import proxy_for
from flashblocks.wire.urls import split_credentials

CA_BUNDLE_VARIABLES = ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")


def create_session() -> Session:
    """Return a session that sends a URL's credentials, follows `proxy_for`, and ignores ~/.netrc.

    It trusts the authorities of the system, SSL_CERT_FILE, SSL_CERT_DIR and `CA_BUNDLE_VARIABLES`. Its errors are
    subclasses of OSError.
    """
    session = Session()
    session.trust_env = False
    session.auth = _move_credentials_to_header
    for prefix in ("http://", "https://"):
        session.mount(prefix, _Adapter())
    return session


def _move_credentials_to_header(request: PreparedRequest) -> PreparedRequest:
    request.url, header = split_credentials(request.url or "")
    request.headers.update(header)
    return request


class _Adapter(HTTPAdapter):
    """Chooses the proxy for each request, including a redirected one, and adds the environment's authorities."""

    def send(self, request: PreparedRequest, *arguments: Any, **options: Any) -> Response:
        proxy = proxy_for(request.url or "")
        options["proxies"] = {"all": proxy} if proxy else {}
        return super().send(request, *arguments, **options)

    def build_connection_pool_key_attributes(self, request: PreparedRequest, verify: Any, cert: Any = None) -> Any:
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        if host["scheme"] == "https" and verify is True:  # otherwise the caller has named the authorities
            pool["ssl_context"] = self._tls_context
        return host, pool

    @cached_property
    def _tls_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context()
        for path in filter(None, map(os.environ.get, CA_BUNDLE_VARIABLES)):
            context.load_verify_locations(*((None, path) if os.path.isdir(path) else (path,)))
        return context
