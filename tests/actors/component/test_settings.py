"""Loading settings: type conversion, errors for unknown keys, and upstream environment variables."""

from typing import Any, Literal

import msgspec
import pytest

from flashblocks.actors.component.settings import SettingsError, flag_name, from_environment, load


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    port: int
    upstream_ws: list[str]
    name: str = "proxy-0"
    per_ip_connection_limit: int = 10
    enable_compression: bool = False
    ratio: float = 0.5
    peers: dict[str, str] = {}
    api_keys: str | None = None
    mode: Literal["enabled", "dry-run"] = "enabled"
    log_level: str = "info"
    builder_url: str = "http://builder"
    peer_urls: dict[str, str] = {}


def test_text_becomes_the_type_of_the_field() -> None:
    settings = load(
        Settings,
        {
            "port": "8550",
            "upstream_ws": "ws://a/ws, ws://b/ws",
            "name": "123",
            "enable_compression": "true",
            "ratio": "0.25",
            "peers": "a=1:2,b=3:4",
            "api_keys": "app:key",
            "mode": "dry-run",
        },
    )
    assert settings == Settings(
        port=8550,
        upstream_ws=["ws://a/ws", "ws://b/ws"],
        name="123",
        enable_compression=True,
        ratio=0.25,
        peers={"a": "1:2", "b": "3:4"},
        api_keys="app:key",
        mode="dry-run",
    )


def test_non_string_values_are_not_converted() -> None:
    assert load(Settings, {"port": 1, "upstream_ws": ["x"]}).upstream_ws == ["x"]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"prot": "1"}, r"unknown setting --prot; did you mean --port\?"),
        ({"zzzzzz": "1"}, r"unknown setting --zzzzzz. The settings are --port, "),
        ({"port": "1"}, r"missing: --upstream-ws"),
        ({}, r"missing: --port, --upstream-ws"),
        ({"port": "many", "upstream_ws": "x"}, r"--port: .*got 'many'"),
        ({"port": 1, "upstream_ws": ["x"], "mode": "off"}, r"--mode"),
        ({"port": 1, "upstream_ws": ["x"], "peers": "a"}, r"--peers: expected key=value"),
        ({"port": 1, "upstream_ws": [2]}, r"--upstream-ws: expected text"),
    ],
)
def test_invalid_settings_error_names_the_option(values: dict[str, Any], text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        load(Settings, values)


def environment(values: dict[str, str]) -> tuple[dict[str, Any], list[str]]:
    warnings: list[str] = []
    return from_environment("websocket-proxy", Settings, values, warnings.append), warnings


def test_upstream_environment_names_are_understood() -> None:
    values, warnings = environment(
        {"UPSTREAM_WS": "ws://a/ws", "LISTEN_ADDR": "0.0.0.0:8545", "PER_IP_CONNECTIONS_LIMIT": "3", "HOME": "/root"}
    )
    assert values == {"upstream_ws": "ws://a/ws", "port": "8545", "per_ip_connection_limit": "3"}
    assert warnings == []


def test_native_variable_overrides_upstream_alias_in_either_order() -> None:
    own = {"FLASHBLOCKS_WEBSOCKET_PROXY_PORT": "1"}
    upstream = {"LISTEN_ADDR": ":2"}
    assert environment({**own, **upstream})[0] == environment({**upstream, **own})[0] == {"port": "1"}


def test_warns_about_unknown_variable_with_native_prefix() -> None:
    values, warnings = environment({"FLASHBLOCKS_WEBSOCKET_PROXY_PROT": "1"})
    assert values == {}
    assert warnings == ["FLASHBLOCKS_WEBSOCKET_PROXY_PROT is not a setting of websocket-proxy; it is ignored"]


def test_warns_about_unknown_upstream_variable_and_converts_units() -> None:
    class OpNode(msgspec.Struct, frozen=True, kw_only=True):
        sealing_duration_ms: int = 50

    warnings: list[str] = []
    found = from_environment(
        "op-node", OpNode, {"OP_NODE_SEQUENCER_SEALING_DURATION": "75ms", "OP_NODE_P2P_LISTEN": "x"}, warnings.append
    )
    assert load(OpNode, found).sealing_duration_ms == 75
    assert warnings == ["OP_NODE_P2P_LISTEN is not a setting of op-node; it is ignored"]


def test_values_of_an_env_file_may_be_quoted() -> None:
    given = {"UPSTREAM_WS": '"ws://a/ws"', "API_KEYS": "'app:secret'\r", "LISTEN_ADDR": "127.0.0.1:39550"}
    assert environment(given)[0] == {
        "upstream_ws": "ws://a/ws",
        "api_keys": "app:secret",
        "port": "39550",
    }


@pytest.mark.parametrize("empty", ["", " \r", '""'])
def test_empty_variable_counts_as_unset_unless_its_setting_can_be_empty(empty: str) -> None:
    own = [f"FLASHBLOCKS_WEBSOCKET_PROXY_{each}" for each in ("MODE", "RATIO", "BUILDER_URL", "PEERS")]
    names = [
        "LOG_LEVEL",
        "LISTEN_ADDR",
        "ENABLE_COMPRESSION",
        "PER_IP_CONNECTION_LIMIT",
        "UPSTREAM_WS",
        "API_KEYS",
        *own,
    ]
    assert environment(dict.fromkeys(names, empty)) == ({"api_keys": "", "builder_url": "", "peers": ""}, [])


@pytest.mark.parametrize(("key", "prefix"), [("upstream_ws", "ws://b,"), ("builder_url", ""), ("peer_urls", "a=")])
@pytest.mark.parametrize(
    "url",
    [
        "ws://a/hunter2  # checked",
        "ws://a/hunter2\r/ws",
        "ws://a/hunter2\N{NO-BREAK SPACE}ws",
        "http://a/hunter2 b",
        "http://user:hunter2 b@a",
        "http://a?key=hunter2 http://b",
    ],
)
def test_white_space_in_a_url_is_rejected_without_echoing_it(key: str, prefix: str, url: str) -> None:
    with pytest.raises(SettingsError, match=f"{flag_name(key)}: a URL contains white space") as rejected:
        load(Settings, {"port": 1, "upstream_ws": "ws://a", key: prefix + url})
    assert "hunter2" not in str(rejected.value)


@pytest.mark.parametrize("url", ["", "http://a/b%20c"])
def test_usable_url_loses_only_the_white_space_around_it(url: str) -> None:
    assert load(Settings, {"port": 1, "upstream_ws": "ws://a", "builder_url": f" {url}\r\n"}).builder_url == url


def test_errors_do_not_echo_secrets() -> None:
    class Secrets(msgspec.Struct, frozen=True, kw_only=True):
        api_keys: dict[str, str] = {}
        jwt_token: int = 0

    for name in ("api_keys", "jwt_token"):
        with pytest.raises(SettingsError) as rejected:
            load(Secrets, {name: "hunter2"})
        assert "hunter2" not in str(rejected.value)


@pytest.mark.parametrize(
    ("written", "ours"),
    [("INFO", "info"), ("warn", "warning"), ("Trace", "debug"), ("crit", "error"), ("ERROR", "error")],
)
def test_log_level_aliases(written: str, ours: str) -> None:
    class Logging(msgspec.Struct, frozen=True, kw_only=True):
        log_level: str = "info"

    assert load(Logging, {"log_level": written}).log_level == ours
    with pytest.raises(SettingsError, match="unknown level: loud; choose from debug, info, warning, error"):
        load(Logging, {"log_level": "loud"})
