"""The CORS headers of a port that browsers may call."""

from collections.abc import Collection, Mapping

ALLOWED_HEADERS = "Content-Type, Authorization, traceparent, tracestate"
PREFLIGHT_CACHE_S = 600


def cors_headers(origins: Collection[str], request_headers: Mapping[str, str]) -> dict[str, str]:
    """Return the CORS response headers; if several `origins` are allowed, name only the requesting one.

    As in geth, an allowed origin may send any header. Wallets add their own, such as `x-metamask-origin`.
    """
    if not origins:
        return {}
    any_origin = "*" in origins
    origin = "*" if any_origin else request_headers.get("origin", "")
    if origin not in origins:
        return {"Vary": "Origin"}
    headers = {
        "Access-Control-Allow-Origin": origin,
        **({} if any_origin else {"Vary": "Origin"}),
        "Access-Control-Allow-Methods": "POST, GET, OPTIONS",
        "Access-Control-Allow-Headers": ALLOWED_HEADERS,
    }
    requested = request_headers.get("access-control-request-headers", "")
    if requested and requested.isascii() and requested.isprintable():
        headers["Access-Control-Allow-Headers"] += f", {requested}"
        headers["Access-Control-Max-Age"] = str(PREFLIGHT_CACHE_S)
    return headers
