"""Serves the page's HTML, CSS and JavaScript modules unmodified from the installed package."""

from importlib.resources import files

from aiohttp import web

CONTENT_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
VIEW_PATH = "/{view:tx|block|address|replay}{rest:(?:/.*)?}"
"""The page's views, following block explorer conventions. All serve index.html; routing is client-side."""

HEADERS = {
    # no third-party resources, and no framing, which prevents clickjacking
    "Content-Security-Policy": "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; "
    "connect-src 'self' ws: wss:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
_ROOT = files("flashblocks.cli.page").joinpath("static")


async def serve_index(request: web.Request) -> web.Response:
    """Serve index.html, for every view."""
    return _file_response("index.html")


async def serve_not_found(request: web.Request) -> web.Response:
    """Serve index.html with status 404. The page says which URLs it has."""
    response = _file_response("index.html")
    response.set_status(404)
    return response


async def serve_file(request: web.Request) -> web.Response:
    """Serve one static file."""
    return _file_response(request.match_info["name"])


def _file_response(name: str) -> web.Response:
    path = _ROOT.joinpath(name)
    if ".." in name or not path.is_file():
        return web.Response(status=404, text="no such file\n")
    kind = CONTENT_TYPES[name.rpartition(".")[2]]
    return web.Response(body=path.read_bytes(), content_type=kind, charset="utf-8", headers=HEADERS)


ROUTES = [
    ("GET", r"/{name:[a-z0-9_/-]+\.(?:js|css|svg)}", serve_file),
    ("GET", VIEW_PATH, serve_index),
    ("GET", "/{unknown:.+}", serve_not_found),
]
