"""Compression of responses with gzip, for clients that ask for it."""

import asyncio
import gzip
import re
from functools import lru_cache

COMPRESSED_BYTES_MIN = 1400  # a smaller body fits into one packet anyway
INLINE_BYTES_MAX = 64 * 1024  # a larger body is compressed in a thread, so that it does not delay other requests
LEVEL = 1
HEADER_CACHE_SIZE = 16
GZIP_HEADERS = {"Content-Encoding": "gzip", "Vary": "Accept-Encoding"}
_GZIP_ENTRY = re.compile(r"gzip(?: *; *q=(?:1[.0]*|0\.0*[1-9]\d*))?")


@lru_cache(HEADER_CACHE_SIZE)
def accepts_gzip(accept_encoding: str) -> bool:
    """Return whether an Accept-Encoding header lists gzip with a weight above zero."""
    return any(_GZIP_ENTRY.fullmatch(entry.strip()) for entry in accept_encoding.lower().split(","))


async def compress(body: bytes) -> bytes:
    """Return `body` compressed with gzip."""
    if len(body) <= INLINE_BYTES_MAX:
        return gzip.compress(body, LEVEL, mtime=0)
    return await asyncio.to_thread(gzip.compress, body, LEVEL, mtime=0)
