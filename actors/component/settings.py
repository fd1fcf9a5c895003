"""Loading of a component's frozen settings from flags, environment variables and dictionaries.

The fields of a component's ``Settings`` struct define all its options. This module converts strings to the field types,
rejects unknown keys with a suggestion, and resolves upstream names (see `aliases`). Components do not read settings
from the environment themselves.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgspec

from flashblocks.actors.component.aliases import ENVIRONMENT_PREFIXES, Alias, flag_aliases, ignored_flags
from flashblocks.actors.component.command_line import suggest
from flashblocks.actors.component.given_values import GivenValues
from flashblocks.actors.component.log_levels import parse_log_level
from flashblocks.actors.component.service_variables import is_service_variable
from flashblocks.actors.component.trusted_proxies import LOCAL
from flashblocks.actors.component.urls import strip_url
from flashblocks.wire.forwarded_for import EXCLUDED_PREFIX, AddressAllowlist
from flashblocks.wire.host_port import PORT_MAX, split_host_port
from flashblocks.wire.named_values import unique_dict

_Port = Annotated[int, msgspec.Meta(ge=0, le=PORT_MAX)]

ENVIRONMENT_PREFIX = "FLASHBLOCKS_"
_SECRET = re.compile("key|secret|password|token")
_URL_SUFFIXES = ("_url", "_urls", "upstream_ws")
_NEVER_EMPTY = ("execution_mode", "l2_url", "engine_url", "op_node_url", "upstream_ws", "target_urls")
"""The settings whose type allows an empty value, with which the component cannot work."""
_TYPE_NAMES = {"int": "a whole number", "float": "a number", "bool": "true or false", "str": "text"}


class SettingsError(ValueError):
    """Invalid settings. The message names the option and what is expected."""


@contextmanager
def invalid_setting(field: str) -> Iterator[None]:
    """Turn a ValueError from the block into a SettingsError that names the flag of `field`."""
    try:
        yield
    except ValueError as error:
        raise SettingsError(f"{flag_name(field)}: {error}") from None


def load[T: msgspec.Struct](settings_type: type[T], values: Mapping[str, Any]) -> T:
    """Build a settings struct from `values`, converting strings to the field types.

    Raises:
        SettingsError: If a key is unknown or missing, or a value is invalid.
    """
    known = field_types(settings_type)
    converted: dict[str, Any] = {}
    for key, value in values.items():
        if key not in known:
            raise SettingsError(_unknown_setting_message(key, known))
        converted[key] = parse_text(key, value, known[key]) if isinstance(value, str) else value
    missing = [field.name for field in msgspec.structs.fields(settings_type) if field.required]
    missing = [name for name in missing if name not in converted]
    if missing:
        raise SettingsError("missing: " + ", ".join(flag_name(name) for name in missing))
    try:
        return msgspec.convert(converted, settings_type, strict=False)
    except msgspec.ValidationError as error:
        field = re.search(r"at `\$\.(\w+)", str(error))
        raise SettingsError(f"{flag_name(field[1])}: {_describe_invalid(error)}" if field else str(error)) from error


def migrate(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return setting values that an earlier release has stored, in the form that `load` accepts."""
    migrated = {
        key: value.strip().replace(" ", "%20") if key.endswith("_url") and isinstance(value, str) else value
        for key, value in values.items()
        if key != "builder_ws_urls"  # it had no effect
    }
    if isinstance(labels := values.get("metrics_global_labels"), str):  # the last of a repeated label counted
        migrated["metrics_global_labels"] = ",".join(
            {pair.partition("=")[0].strip(): pair for pair in _split(labels)}.values()
        )
    return migrated


def field_types(settings_type: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the resolved type of every field by name, in definition order."""
    hints = get_type_hints(settings_type)
    return {field.name: hints[field.name] for field in msgspec.structs.fields(settings_type)}


def flag_name(field: str) -> str:
    """Return the command-line flag for a field: ``rpc_port`` → ``--rpc-port``."""
    return "--" + field.replace("_", "-")


def parse_text(key: str, text: str, wanted: Any) -> Any:
    """Convert `text` to the type `wanted`. Lists are comma-separated; dictionaries are ``key=value`` pairs."""
    kinds = get_args(wanted) if get_origin(wanted) in (Union, UnionType) else (wanted,)
    if str in kinds:
        return _normalize(key, text)
    origins = {get_origin(kind) or kind for kind in kinds}
    if dict in origins:
        pairs = [pair.partition("=") for pair in _split(text)]
        if not all(separator for _, separator, _ in pairs):
            raise SettingsError(
                f"{flag_name(key)}: expected key=value pairs separated by commas{_describe_value(key, text)}"
            )
        named = [(name.strip(), _normalize(key, value.strip())) for name, _, value in pairs]
        with invalid_setting(key):
            return unique_dict(named)
    if origins & {list, tuple}:
        return [_normalize(key, part) for part in _split(text)]
    try:
        return msgspec.convert(text, _Port if key.rpartition("_")[2] == "port" else wanted, strict=False)
    except msgspec.ValidationError as error:
        raise SettingsError(f"{flag_name(key)}: {_describe_invalid(error)}{_describe_value(key, text)}") from error


def _normalize(key: str, text: str) -> str:
    """Validate a log level, a URL or an address, and return its canonical form. Return other text unchanged."""
    with invalid_setting(key):
        if key == "log_level":
            return parse_log_level(text)
        if key.endswith("_addresses") and text != LOCAL:
            AddressAllowlist([text.removeprefix(EXCLUDED_PREFIX)])
        elif key.endswith(("_addr", "_peers")) and text:
            split_host_port(text)
        return strip_url(text) if key.endswith(_URL_SUFFIXES) else text


def _describe_invalid(error: msgspec.ValidationError) -> str:
    """Return msgspec's message without the Python names of types, and without the path of the field."""
    text = re.sub(r", got `\w+`| - at `.*`", "", str(error)).replace("Invalid enum value", "invalid choice")
    text = re.sub(r"`(\w+)[^`]*`", lambda found: _TYPE_NAMES.get(found[1], found[1]), text)
    return text[0].lower() + text[1:]


def _describe_value(key: str, text: str) -> str:
    """Return the ", got …" suffix for an error message, or nothing if the setting may be a secret."""
    return "" if _SECRET.search(key) or key.endswith(_URL_SUFFIXES) else f", got {text!r}"


def _split(text: str) -> list[str]:
    return [part.strip() for part in text.split(",") if part.strip()]


def _unknown_setting_message(key: str, known: Iterable[str]) -> str:
    flags = [flag_name(name) for name in known]
    message = f"unknown setting {flag_name(key)}{suggest(flag_name(key), flags)}"
    return message if message.endswith("?") else f"{message} The settings are {', '.join(flags)}"


def from_environment(
    component: str, settings_type: type[msgspec.Struct], environment: Mapping[str, str], warn: Callable[[str], None]
) -> GivenValues:
    """Return the setting values for `component` that are defined in `environment`.

    Native variables are named ``FLASHBLOCKS_<COMPONENT>_<FIELD>``. The upstream component's variables are accepted if
    an equivalent setting exists. Unknown variables with either prefix are reported through `warn`. An empty variable
    counts as unset, unless its setting can be empty. The variables of Kubernetes Services are skipped.
    """
    known = field_types(settings_type)
    own_prefix = f"{ENVIRONMENT_PREFIX}{component.upper().replace('-', '_')}_"
    by_name = {own_prefix + field.upper(): Alias(field) for field in known}
    for alias_name, alias in flag_aliases(component).items():
        if alias.field in known:
            by_name.setdefault(environment_name(component, alias_name), alias)
    ignored = {environment_name(component, flag): why for flag, why in ignored_flags(component).items()}
    ignored |= {own_prefix + environment_name("", flag): why for flag, why in ignored_flags(component).items()}
    values = GivenValues()
    for name, raw in environment.items():
        if is_service_variable(name, raw):
            continue
        text = _strip_quotes(raw)
        matched = by_name.get(name)
        if matched is not None:
            if not text.strip() and not _can_be_empty(matched, known[matched.field]):
                continue
            own = name.startswith(own_prefix)
            try:
                given = matched.values(text)
            except ValueError as error:
                raise SettingsError(f"{name}: {error}") from None
            for field, value in given.items():
                if field in known and (own or field not in values):
                    values.set(field, value, name)
        elif name in ignored and (name.startswith(own_prefix) or _has_upstream_prefix(component, name)):
            warn(f"{name} has no effect: {ignored[name]}")
        elif name.startswith(own_prefix) or _has_upstream_prefix(component, name):
            warn(f"{name} is not a setting of {component}; it is ignored")
    return values


def _can_be_empty(alias: Alias, wanted: Any) -> bool:
    try:
        parse_text(alias.field, alias.convert(""), wanted)
    except ValueError:
        return False
    return alias.field not in _NEVER_EMPTY


def _strip_quotes(text: str) -> str:
    """Strip the quotes and Windows line endings that `docker --env-file` passes through, unlike a shell."""
    text = text.strip()
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def environment_name(component: str, flag: str) -> str:
    """Return the environment variable for an upstream flag: the component's prefix plus the upper-case flag."""
    return ENVIRONMENT_PREFIXES.get(component, "") + flag.upper().replace(".", "_").replace("-", "_")


def _has_upstream_prefix(component: str, name: str) -> bool:
    prefix = ENVIRONMENT_PREFIXES.get(component, "")
    return bool(prefix) and name.startswith(prefix)
