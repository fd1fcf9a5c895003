"""Which names a release's user docs promise. Run this module to remove all others from `released.json`."""

import json
import re
import tempfile
from pathlib import Path
from typing import Any

from tests.promises.survey import RELEASED_FILE
from tests.support.installations import PREVIOUS_RELEASE, check_out_release

USER_DOCS = ("README.md", "docs", "examples")
NOT_FOR_USERS = ("docs/design", "docs/maintainers", "docs/images")
CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
PREFIX = re.compile(r"[a-z][\w-]*(?=…)|\w+\.(?=\*)")
"""How the manual names a family, as in `kill-…` and `failover.*`."""
SEPARATORS = {"options": "=", "json": r"\[\]|\.", "traces": " "}
"""What divides a section's names into parts that the manual prints separately."""
UPSTREAM = {
    "options": r"run \S+: ",
    "rpc": r".*: (?!flashblocks_|ingress_)",
    "metrics": r".*: (op_conductor|op_rbuilder|reth|rollup_boost|websocket_proxy)_",
}
"""The manual promises upstream's flags, methods and metrics without listing them. These match `GROUP: NAME`."""


class UserDocs:
    """The code in the user docs of the tree at `root`. A word in a sentence names nothing."""

    def __init__(self, root: Path) -> None:
        files = [
            path
            for top in USER_DOCS
            for path in (root / top, *(root / top).rglob("*"))
            if path.is_file() and not path.relative_to(root).as_posix().startswith(NOT_FOR_USERS)
        ]
        self._code = "\n".join(
            "\n".join(CODE.findall(path.read_text())) if path.suffix == ".md" else path.read_text() for path in files
        )
        self._prefixes = tuple(PREFIX.findall(self._code))

    def documents(self, section: str, group: str, name: str) -> bool:
        if name.startswith(self._prefixes) or (section in UPSTREAM and re.match(UPSTREAM[section], f"{group}: {name}")):
            return True
        name = f"make {name}" if section == "make" else name
        parts = filter(None, re.split(SEPARATORS[section], name)) if section in SEPARATORS else [name]
        return all(re.search(rf"{re.escape(part)}(?<![\w-]{re.escape(part)})(?![\w-])", self._code) for part in parts)

    def select(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the documented names of a record like `released.json`. Exit statuses are no names, and all stay."""

        def select(section: str, group: str, names: Any) -> Any:
            if isinstance(names, dict):
                return {key: kept for key, each in names.items() if (kept := select(section, key, each))}
            if isinstance(names, str):
                return " ".join(select(section, group, names.split()))
            return [name for name in names if self.documents(section, group, name)]

        return {key: names if key == "exit" else select(key, "", names) for key, names in record.items()}


def previous_user_docs(directory: Path) -> UserDocs:
    return UserDocs(check_out_release(PREVIOUS_RELEASE, directory, *USER_DOCS))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        documented = previous_user_docs(Path(temporary)).select(json.loads(RELEASED_FILE.read_bytes()))
    RELEASED_FILE.write_text(json.dumps(documented, indent=1) + "\n")
