"""The handling of white space in the URLs of settings and options."""

import argparse
import re

_CREDENTIALS = r"://[^/?#]*@"
_PATH_AND_QUERY = r"(?<![:/])[/?](?!.*://)[^#]*$"  # unless a comment or another URL follows them


def strip_url(text: str) -> str:
    """Return a URL without the white space around it. Its credentials, and an HTTP path and query, may contain spaces.

    Raises:
        ValueError: If it has any other white space. The message omits the URL, which may contain an API key.
    """
    url = text.strip()
    encoded_by_client = _CREDENTIALS if url.startswith(("ws:", "wss:")) else f"{_CREDENTIALS}|{_PATH_AND_QUERY}"
    if re.search(r"\s", re.sub(encoded_by_client, lambda part: part[0].replace(" ", ""), url)):
        raise ValueError("a URL contains white space; remove any comment or line break, and write a space as %20")
    return url


def url_argument(text: str) -> str:
    """Apply `strip_url` as the type of a command's option."""
    try:
        return strip_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
