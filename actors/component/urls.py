"""The handling of white space in the URLs of settings and options."""

import argparse


def strip_url(text: str) -> str:
    """Return a URL without the white space around it.

    Raises:
        ValueError: If it has any other white space. The message omits the URL, which may contain an API key.
    """
    url = text.strip()
    if len(url.split()) > 1:
        raise ValueError("a URL contains white space; remove any comment or line break, and write a space as %20")
    return url


def url_argument(text: str) -> str:
    """Apply `strip_url` as the type of a command's option."""
    try:
        return strip_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
