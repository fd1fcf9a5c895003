"""Adapts cluster.yaml so that `ray up` deploys the running installation, instead of the current directory.

The hosts get the same tree as from a checkout, so an operator can alternate between the two. The file names the
installation's own files, and so deploys whichever release is installed there at the time of `ray up`.

Each file also gets its own cluster name and token. Ray keeps a workstation's record of a cluster under its name, and
discards the record if another file with that name has another head.
"""

import json
import re
import secrets
from pathlib import Path

import flashblocks
from flashblocks.actors.cluster.ray_environment import HOST_DIRECTORY, TOKEN_PATH_DEFAULT
from flashblocks.actors.cluster.storage.data_directory import PRIVATE_DIRECTORY_MODE, write_secret
from flashblocks.cli.output import CommandError, print_notice
from flashblocks.wire.durable import PRIVATE_MODE, make_directory
from flashblocks.wire.files import FileError, read_text

PACKAGE = Path(flashblocks.__file__).parent
PROJECT_FILES = "_project"
"""The package's directory into which setup.py copies files of the repository's root. Users' launcher files name it."""
TEMPLATE = "cluster.yaml"
MOUNT = re.compile(r"^(?P<target> +~/\.flashblocks/tree/\S+: +)(?P<source>[\w.-]+)", re.MULTILINE)
FIRST_COMMANDS = "\ninitialization_commands:\n"
TEMPLATE_NAME = "flashblocks"
NAME_SUFFIX_BYTES = 4
TOKENS_DIRECTORY = f"{HOST_DIRECTORY}/tokens"


def write_launcher_file(path: Path) -> None:
    """Create *path* and its token. Raises CommandError if it exists, or if this installation cannot be deployed."""
    name = f"{TEMPLATE_NAME}-{secrets.token_hex(NAME_SUFFIX_BYTES)}"
    token = f"{TOKENS_DIRECTORY}/{name}"
    text = _adapt_template().replace(f"cluster_name: {TEMPLATE_NAME}", f"cluster_name: {name}")
    content = text.replace(f": {TOKEN_PATH_DEFAULT}", f": {token}").encode()
    try:
        file = path.open("xb")
    except FileExistsError:
        raise CommandError(f"{path} exists, and may have your addresses; remove it, or name another file") from None
    try:
        with file:
            file.write(content)
        create_token(Path(token).expanduser())
    except BaseException as error:
        path.unlink()
        if isinstance(error, OSError):
            raise CommandError(f"{error.filename or path}: {error.strerror}") from None
        raise


def find_token(launcher_file: Path) -> Path:
    """Return the local path of the token that *launcher_file* copies to its hosts. Raises CommandError."""
    import yaml

    try:
        return Path(yaml.safe_load(read_text(launcher_file))["file_mounts"][TOKEN_PATH_DEFAULT]).expanduser()
    except FileError as error:
        raise CommandError(str(error)) from None
    except yaml.YAMLError as error:
        raise CommandError(f"{launcher_file} is not valid YAML: {error}") from None
    except KeyError, TypeError:
        raise CommandError(f"{launcher_file} mounts no {TOKEN_PATH_DEFAULT}; name a launcher file") from None


def create_token(path: Path) -> None:
    """Create a private token at *path*. An existing one is kept, and made private."""
    if not path.parent.is_dir():
        make_directory(path.parent)
        path.parent.chmod(PRIVATE_DIRECTORY_MODE)
    write_secret(path)
    if path.stat().st_mode & 0o077:
        print_notice(f"{path} was readable by other users; changing its mode to 0600")
        path.chmod(PRIVATE_MODE)


def _adapt_template() -> str:
    text = _locate(TEMPLATE).read_text(encoding="utf-8")
    sources = {mount["source"]: _locate(mount["source"]) for mount in MOUNT.finditer(text)}
    text = MOUNT.sub(
        lambda mount: mount["target"] + json.dumps(str(sources[mount["source"]]), ensure_ascii=False), text
    )
    # An installed package contains its subpackages. On the hosts, they must not keep the place of a checkout's
    # symlinks, because rsync could not undo that. `rsync_exclude` would apply to the user's `ray rsync-up` too.
    if nested := ",".join(name for name, source in sources.items() if source.parent == PACKAGE.resolve()):
        command = f"  - rm -rf ~/.flashblocks/tree/flashblocks/{{{nested}}}  # these have file mounts of their own\n"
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
