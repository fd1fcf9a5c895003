"""The image that the tests of this directory share."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployment.images import Image


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Image]:
    kept = os.environ.get("FLASHBLOCKS_IMAGES_KEEP")
    store = Path(kept).absolute() if kept else tmp_path_factory.mktemp("images")
    store.mkdir(exist_ok=True)
    yield Image(store)
    if not kept:
        shutil.rmtree(store)
