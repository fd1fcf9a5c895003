"""Adapts cluster.yaml so that `ray up` deploys the running installation, instead of the current directory.

The hosts get the same tree as from a checkout, so an operator can alternate between the two. The file names the
installation's own files, and so deploys whichever release is installed there at the time of `ray up`.
"""

import json
import re
from pathlib import Path

import flashblocks
from flashblocks.cli.output import CommandError

PACKAGE = Path(flashblocks.__file__).parent
PROJECT_FILES = "_project"
"""The package's directory into which setup.py copies files of the repository's root. Users' launcher files name it."""
TEMPLATE = "cluster.yaml"
MOUNT = re.compile(r"^(?P<target> +~/flashblocks/\S+: +)(?P<source>[\w.-]+)", re.MULTILINE)
FIRST_COMMANDS = "\ninitialization_commands:\n"


def write_launcher_file(path: Path) -> None:
    """Create *path*. Raises CommandError if it exists, or if this installation cannot be deployed."""
    content = _adapt_template().encode()
    try:
        file = path.open("xb")
    except FileExistsError:
        raise CommandError(f"{path} exists, and may have your addresses; remove it, or name another file") from None
    try:
        with file:
            file.write(content)
    except BaseException as error:
        path.unlink()
        if isinstance(error, OSError):
            raise CommandError(f"{path}: {error.strerror}") from None
        raise


def _adapt_template() -> str:
    text = _locate(TEMPLATE).read_text(encoding="utf-8")
    sources = {mount["source"]: _locate(mount["source"]) for mount in MOUNT.finditer(text)}
    text = MOUNT.sub(
        lambda mount: mount["target"] + json.dumps(str(sources[mount["source"]]), ensure_ascii=False), text
    )
    # An installed package contains its subpackages. On the hosts, they must not keep the place of a checkout's
    # symlinks, because rsync could not undo that. `rsync_exclude` would apply to the user's `ray rsync-up` too.
    if nested := ",".join(name for name, source in sources.items() if source.parent == PACKAGE.resolve()):
        command = f"  - rm -rf ~/flashblocks/flashblocks/{{{nested}}}  # these have file mounts of their own\n"
        text = text.replace(FIRST_COMMANDS, FIRST_COMMANDS + command)
    return text


def _locate(name: str) -> Path:
    """Return where this installation has what a checkout has in its root directory under *name*."""
    if (PACKAGE / "__init__.py").is_symlink():
        raise CommandError(
            "this installation's files are symlinks, which the hosts could not follow; "
            "reinstall it with pip, or with uv's --link-mode copy"
        )
    if not (PACKAGE / PROJECT_FILES).is_dir():  # an editable installation
        path = PACKAGE.parent / name
    elif name == PACKAGE.name:
        path = PACKAGE
    else:
        path = PACKAGE / name if (PACKAGE / name).is_dir() else PACKAGE / PROJECT_FILES / name
    if not path.exists():
        raise CommandError(
            f"this installation lacks {name}, like those in a container or on a cluster's hosts; "
            "use one from a wheel or a complete checkout"
        )
    return path.resolve()
