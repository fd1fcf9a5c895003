"""The checks that all URLs of settings and options share."""

import argparse
from urllib.parse import urlsplit


def strip_url(text: str) -> str:
    """Return a URL without the white space around it.

    Raises:
        ValueError: If it has any other white space, or malformed credentials. The message omits the URL, which may
            contain an API key.
    """
    url = text.strip()
    if len(url.split()) > 1:
        raise ValueError("a URL contains white space; remove any comment or line break, and write a space as %20")
    try:
        _ = "@" in url and urlsplit(url).port
    except ValueError:  # its message would quote a part of the password as the port
        raise ValueError(
            "a URL is malformed; check its port, and percent-encode any / ? # [ ] in its password"
        ) from None
    return url.replace('"', "%22")  # `redact_secrets` takes a quote for the end of a URL


def url_argument(text: str) -> str:
    """Apply `strip_url` as the type of a command's option."""
    try:
        return strip_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
