"""Installs packages from conda-forge with py-rattler: conda_install.py SPECIFICATION... DIRECTORY

The environment is DIRECTORY/prefix, and the caches are in DIRECTORY too. It prints the packages once it has found them.
py-rattler is no dependency: the caller installs conda-client.lock somewhere, and puts that on the PYTHONPATH.
"""

import asyncio
import os
import sys
from pathlib import Path

import rattler  # type: ignore[import-not-found]
from rattler.networking import Client, RetryMiddleware  # type: ignore[import-not-found]

DOWNLOAD_S_MAX = 600


async def install(specifications: list[str], directory: Path) -> None:
    """Find the packages in the channel's index, download them, verify their checksums, and unpack them."""
    client = Client([RetryMiddleware()], timeout=DOWNLOAD_S_MAX)
    gateway = rattler.Gateway(cache_dir=directory / "index", client=client)
    system = rattler.VirtualPackage.detect()  # such as glibc's version
    records = await rattler.solve(["conda-forge"], specifications, gateway=gateway, virtual_packages=system)
    print(*records, flush=True)
    await rattler.install(
        records, directory / "prefix", cache_dir=directory / "packages", client=client, show_progress=False
    )


if __name__ == "__main__":
    try:
        asyncio.run(install(sys.argv[1:-1], Path(sys.argv[-1])))
    except Exception as error:  # py-rattler's errors have no common base class
        sys.exit(f"conda-forge: {error}")
    os._exit(0)  # py-rattler's threads are still running, and must not meet an interpreter that is shutting down
