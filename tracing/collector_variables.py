"""The variables that send a cluster's spans to the collector of `--otlp` or `--jaeger`. Imports no SDK."""

from collections.abc import Mapping
from urllib.parse import urlsplit

TRACES_PATH = "/v1/traces"
OTLP_HTTP_PORT = 4318
JAEGER_V1_VARIABLE = "FLASHBLOCKS_JAEGER_V1_URL"


def parse_collector_url(text: str) -> str:
    """Return a collector's URL, which may lack a scheme, without a trailing slash. Raise ValueError if unusable."""
    url = text.strip()
    try:
        parts = urlsplit(_with_scheme(url))
        is_usable = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_usable = False
    if not is_usable or any(character.isspace() for character in url):
        raise ValueError(f"expected an HTTP or HTTPS URL such as http://127.0.0.1:{OTLP_HTTP_PORT}, got {text!r}")
    return url.rstrip("/")


def _with_scheme(url: str) -> str:
    return url if "://" in url else f"http://{url}"


def collector_variables(variables: Mapping[str, str], url: str) -> dict[str, str]:
    """Return the variables to add so that spans go to the OTLP collector at `url`, whatever `variables` say.

    If they ask for gRPC, it is used unless the URL's path or port is that of HTTP. A gRPC address without a scheme
    stays as it is, because OpenTelemetry then uses TLS.
    """
    parts = urlsplit(_with_scheme(url))
    protocol = variables.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or variables.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    if protocol == "grpc" and not url.endswith(TRACES_PATH) and parts.port != OTLP_HTTP_PORT:
        added = _export_only_to(url, "")
    else:
        added = _export_only_to(_with_scheme(url).removesuffix(TRACES_PATH), "")
        added["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL"] = "http/protobuf"
    return added


def jaeger_v1_variables(url: str) -> dict[str, str]:
    """Return the variables to add so that spans go to the HTTP collector of a Jaeger 1.x at `url`."""
    return _export_only_to("", url)


def _export_only_to(otlp_url: str, jaeger_v1_url: str) -> dict[str, str]:
    return {
        "OTEL_EXPORTER_OTLP_ENDPOINT": otlp_url,
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "",  # an empty variable counts as unset
        "OTEL_TRACES_EXPORTER": "",
        "OTEL_SDK_DISABLED": "",
        JAEGER_V1_VARIABLE: jaeger_v1_url,
    }
