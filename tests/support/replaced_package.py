"""Loads modules from one tree, replaces that tree as pip would, and then runs the imports that they have deferred.

    python -P replaced_package.py OLD NEW MODULE …

OLD and NEW are directories with the package. Prints each import that fails.
"""

import ast
import importlib
import sys
import tempfile
from pathlib import Path


def deferred_imports() -> set[str]:
    """Return the imports in the functions of the loaded modules, and those of an agent's request handlers."""
    found = set()
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] != "flashblocks":
            continue
        for function in ast.walk(ast.parse(Path(module.__file__).read_text())):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                imports = (each for each in ast.walk(function) if isinstance(each, ast.ImportFrom))
                found |= {ast.unparse(each) for each in imports if each.module.startswith("flashblocks")}
        for handler in vars(module).get("HOST_HANDLERS", {}).values():
            found.add("from {} import {}".format(*handler.split(":")))
    return found


def main(old: str, new: str, *modules: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        installed = Path(directory, "installed")
        installed.symlink_to(old)
        sys.path.insert(0, str(installed))
        for name in modules:
            assert Path(importlib.import_module(name).__file__).is_relative_to(installed)
        statements = sorted(deferred_imports())
        installed.unlink()
        installed.symlink_to(new)
        importlib.invalidate_caches()
        for statement in statements:
            try:
                exec(statement, {})
            except Exception as error:
                print(f"{statement}: {error!r}")


if __name__ == "__main__":
    main(*sys.argv[1:])
