"""``flashblocks run COMPONENT``: run one component as a plain process, without Ray.

The flags are the fields of the component's Settings, plus the flags of the upstream program that it implements. The
corresponding environment variables of both are read too.
"""

from __future__ import annotations

import argparse
import os
from typing import TYPE_CHECKING, Any, get_args

from flashblocks.actors.component.aliases import flag_aliases, ignored_flags
from flashblocks.actors.component.command_line import StoreList
from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.cli.output import CommandError, print_notice
from flashblocks.execution.chain.store import StoreError

if TYPE_CHECKING:
    from msgspec.structs import FieldInfo

NO_SETTINGS = ("component", "command")


def configure(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Add the COMPONENT argument and, if *arguments* names a component, a flag for each of its settings."""
    parser.formatter_class = argparse.HelpFormatter
    parser.allow_abbrev = False  # settings may share a prefix
    parser.add_argument(
        "component",
        choices=sorted(COMPONENTS),
        metavar="COMPONENT",
        help=f"the component to run: {', '.join(sorted(COMPONENTS))}; add --help after it to list its settings",
    )
    # As in `op-rbuilder node`. If it is omitted, argparse would take the value of a mistyped flag for it.
    if "node" in arguments or not any(word.startswith("-") for word in arguments):
        parser.add_argument("command", nargs="?", choices=("node",), help=argparse.SUPPRESS)
    if arguments and arguments[0] in COMPONENTS:
        parser.usage = f"flashblocks run {arguments[0]} [--SETTING VALUE …]"
        _add_flags(parser, arguments[0])


def _add_flags(parser: argparse.ArgumentParser, component: str) -> None:
    import msgspec

    from flashblocks.actors.component.given_values import is_list
    from flashblocks.actors.component.process import settings_type
    from flashblocks.actors.component.settings import field_types, flag_name

    types = field_types(settings_type(component))
    upstream: dict[str, list[str]] = {}
    for flag, alias in flag_aliases(component).items():
        upstream.setdefault(alias.field, []).append(flag)
    for field in msgspec.structs.fields(settings_type(component)):
        own = flag_name(field.name)
        # As upstream, a boolean flag without a value means true.
        form: dict[str, Any] = {"nargs": "?", "const": "true"} if types[field.name] in (bool, bool | None) else {}
        if is_list(types[field.name]):
            form = {"action": StoreList}
        parser.add_argument(own, dest=field.name, default=None, metavar="VALUE", help=_help(field), **form)
        for flag in upstream.get(field.name, []):
            if f"--{flag}" != own:
                parser.add_argument(f"--{flag}", dest=f"upstream {flag}", default=None, help=argparse.SUPPRESS, **form)
    for flag in ignored_flags(component):
        parser.add_argument(f"--{flag}", dest=f"ignored {flag}", nargs="?", const="true", help=argparse.SUPPRESS)


def _help(field: FieldInfo) -> str:
    """Return the help text of a setting: its `Meta` description, followed by its default."""
    import msgspec

    description = next((each.description for each in get_args(field.type) if isinstance(each, msgspec.Meta)), "")
    if field.name == "name":
        note = "default: the component's name"
    elif field.required:
        note = "required"
    else:
        default = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
        note = f"default: {_format_default(default)}"
    return f"{str(description).removesuffix('.')} ({note})".replace("%", "%%")


def _format_default(value: object) -> str:
    """Format a default as it would be typed on the command line."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    return "none" if value in (None, "", {}) else str(value)


def run(options: argparse.Namespace) -> int:
    """Run the component until it receives a stop signal."""
    from flashblocks.actors.component.process import run_component, settings_type
    from flashblocks.actors.component.settings import SettingsError, flag_name, from_environment

    component = options.component
    aliases = flag_aliases(component)
    try:
        values = from_environment(component, settings_type(component), os.environ, print_notice)
    except SettingsError as error:
        raise CommandError(str(error), status=2) from None
    given = {key: value for key, value in vars(options).items() if value is not None and key not in NO_SETTINGS}
    for key in [key for key in given if key.startswith("ignored ")]:
        del given[key]
        flag = key.removeprefix("ignored ")
        print_notice(f"--{flag} has no effect: {ignored_flags(component)[flag]}")
    for key, value in given.items():
        if key.startswith("upstream "):
            flag = key.removeprefix("upstream ")
            try:
                for field, converted in aliases[flag].values(value).items():
                    values.set(field, converted, f"--{flag}")
            except ValueError as error:
                raise CommandError(f"--{flag}: {error}", status=2) from None
    for key, value in given.items():
        if not key.startswith("upstream "):
            values.set(key, value, flag_name(key))
    values.setdefault("name", component)
    try:
        return run_component(component, values)
    except SettingsError as error:
        raise CommandError(values.explain(error), status=2) from None
    except (OSError, ValueError, StoreError) as error:  # a file is missing or has invalid content
        raise CommandError(f"cannot start {component}: {values.explain(error)}", status=2) from None
    except LookupError as error:
        raise CommandError(f"cannot start {component}: {error!r}", status=2) from None
