"""The secrets in a URL: sending its credentials, and keeping them out of any text."""

import re
from base64 import b64encode
from collections.abc import Sequence
from urllib.parse import parse_qsl, unquote, unquote_to_bytes, urlsplit

SECRET_LENGTH_MIN = 6
"""Shorter parts of a URL's path or query, such as `v2`, are not taken for keys."""

_CREDENTIALS = re.compile(
    r"""
    (?<=://) [^\s"/:]*+ : (?:(?!://)[^\s"])* @          # the password may have delimiters that are not encoded
    | (?:(?<=http://)|(?<=https://)|(?<=ws://)|(?<=wss://)) [^\s"/?\#]* @    # a token in place of the user
    | (?<![^\s"'=,/]) [\w.%+-]++ : (?!//) (?:(?!://)[^\s"]){1,256} @         # the scheme is missing or mistyped
    """,
    re.VERBOSE | re.IGNORECASE,
)


def split_credentials(url: str) -> tuple[str, dict[str, str]]:
    """Return a URL without its credentials, and the header of basic authentication for them, if it has any."""
    if (found := re.match(r"([^/]*//)([^/?#]*)@(.*)", url)) is None:
        return url, {}
    user, _, password = found[2].partition(":")
    token = b64encode(unquote_to_bytes(f"{user}:{password}")).decode()
    return found[1] + found[3], {"Authorization": f"Basic {token}"} if found[2] else {}


def url_origin(url: str) -> str:
    """Return `scheme://host:port` of a URL, omitting the path, query and credentials, which may contain a key."""
    parts = urlsplit(url)
    host = parts.hostname or "?"
    host = f"[{host}]" if ":" in host else host
    return f"{parts.scheme}://{host}" + (f":{parts.port}" if parts.port else "")


def redact_secrets(text: str, urls: Sequence[str] = ()) -> str:
    """Remove the credentials of every URL in *text*, even a malformed one.

    Also remove every part of *urls* that may be a key, wherever it appears, as in a provider's error message.
    """
    for url in urls:
        text = text.replace(url, url_origin(url)).replace(split_credentials(url)[0], url_origin(url))
        parts = urlsplit(url)
        secrets = [*parts.path.split("/"), parts.query, parts.username or "", parts.password or ""]
        secrets += [pair.rpartition("=")[2] for pair in parts.query.split("&")]
        secrets += [*map(unquote, secrets), *(value for _, value in parse_qsl(parts.query))]
        for header in split_credentials(url)[1].values():
            login = unquote(f"{parts.username or ''}:{parts.password or ''}")
            text = text.replace(header.removeprefix("Basic "), "…").replace(login, "…")
        for secret in sorted(secrets, key=len, reverse=True):
            if len(secret) >= SECRET_LENGTH_MIN:
                text = re.sub(re.escape(secret), "…", text, flags=re.IGNORECASE)
    return _CREDENTIALS.sub("", text) if "@" in text else text
