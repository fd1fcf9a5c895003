"""The session for blocking HTTP trusts a company's authority, whichever variable names it."""

import ssl
import subprocess
import threading
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest
from requests.exceptions import SSLError

from flashblocks.http_session import create_session

VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")


@pytest.mark.extended
@pytest.mark.parametrize("variable", VARIABLES)
def test_authority_of_a_variable_is_trusted(variable, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    request = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=company -addext"
    subprocess.run([*request.split(), "subjectAltName=IP:127.0.0.1"], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("cert", "key")
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    with HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        (thread := threading.Thread(target=server.serve_forever, args=(0.01,))).start()
        url = f"https://127.0.0.1:{server.server_port}"
        try:
            with create_session() as session, pytest.raises(SSLError):
                session.get(url)
            monkeypatch.setenv(variable, "cert")
            with create_session() as session:
                assert session.get(url).ok
        finally:
            server.shutdown()
            thread.join()
