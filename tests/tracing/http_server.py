"""An HTTP server on loopback that stands in for a collector or for Jaeger."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer


@contextmanager
def serving(respond, on_headers=lambda _: None, **headers):
    """Yield the URL of a server whose responses are `respond(path, body)`, a status and a body, with `headers`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            on_headers(self.headers)
            status, body = respond(self.path, self.rfile.read(int(self.headers.get("Content-Length", 0))))
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def do_POST(self):
            self.do_GET()

        def log_message(self, *_): ...

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()
