"""``flashblocks run COMPONENT``: one component as a plain process, for operators and for taking parts apart.

Its flags are the fields of the component's Settings and the flag names of the component it stands for; the
environment names of both are read too.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from flashblocks.actors.component.aliases import flag_aliases, ignored_flags
from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.cli.output import CommandError, print_notice

NO_SETTINGS = ("component", "command")


def configure(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Add the component and, when it is named, a flag for each of its settings."""
    parser.formatter_class = argparse.HelpFormatter
    parser.allow_abbrev = False  # the settings of a component may begin alike
    parser.add_argument(
        "component", choices=sorted(COMPONENTS), metavar="COMPONENT", help=", ".join(sorted(COMPONENTS))
    )
    parser.add_argument("command", nargs="?", choices=("node",), help=argparse.SUPPRESS)  # as in `op-rbuilder node`
    if arguments and arguments[0] in COMPONENTS:
        parser.usage = f"flashblocks run {arguments[0]} [--SETTING VALUE …]"
        _add_flags(parser, arguments[0])


def _add_flags(parser: argparse.ArgumentParser, component: str) -> None:
    import msgspec

    from flashblocks.actors.component.process import settings_type
    from flashblocks.actors.component.settings import flag_name

    upstream: dict[str, list[str]] = {}
    for flag, alias in flag_aliases(component).items():
        upstream.setdefault(alias.field, []).append(flag)
    texts = _field_texts(settings_type(component))
    for field in msgspec.structs.fields(settings_type(component)):
        own = flag_name(field.name)
        # A switch is set by naming it, as in the originals.
        bare: dict[str, Any] = {"nargs": "?", "const": "true"} if isinstance(field.default, bool) else {}
        parser.add_argument(own, dest=field.name, default=None, metavar="VALUE", help=_help(field, texts), **bare)
        for flag in upstream.get(field.name, []):
            if f"--{flag}" != own:
                parser.add_argument(f"--{flag}", dest=f"upstream {flag}", default=None, help=argparse.SUPPRESS, **bare)
    for flag in ignored_flags(component):
        parser.add_argument(f"--{flag}", dest=f"ignored {flag}", nargs="?", const="true", help=argparse.SUPPRESS)


def _field_texts(settings: type) -> dict[str, str]:
    """What the source says below each field, by the field's name."""
    import ast
    import inspect

    texts: dict[str, str] = {}
    for each in reversed(settings.__mro__):
        if each.__module__.partition(".")[0] != "flashblocks":
            continue
        (body,) = ast.parse(inspect.getsource(each)).body
        assert isinstance(body, ast.ClassDef)
        for field, below in pairwise(body.body):
            if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
                texts[ast.unparse(field.target)] = " ".join(str(ast.literal_eval(below.value)).split())
    return texts


def _help(field: Any, texts: Mapping[str, str]) -> str:
    import msgspec

    if field.name == "name":
        return "default: the component's"
    if field.required:
        value = "required"
    else:
        default = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
        value = f"default: {default!r}"
    text = texts.get(field.name)
    return (f"{text.removesuffix('.')} ({value})" if text else value).replace("%", "%%")


def run(options: argparse.Namespace) -> int:
    """Run the component until it is told to end."""
    from flashblocks.actors.component.process import run_component, settings_type
    from flashblocks.actors.component.settings import SettingsError, from_environment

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
                values.update(aliases[flag].values(value))
            except ValueError as error:
                raise CommandError(f"--{flag}: {error}", status=2) from None
    values.update({key: value for key, value in given.items() if not key.startswith("upstream ")})
    values.setdefault("name", component)
    try:
        return run_component(component, values)
    except SettingsError as error:
        raise CommandError(str(error), status=2) from None
    except (OSError, ValueError) as error:  # a file that is missing, or is something else
        raise CommandError(f"{component} cannot be set up: {error}", status=2) from None
    except LookupError as error:
        raise CommandError(f"{component} cannot be set up: {error!r}", status=2) from None
