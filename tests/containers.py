"""A Docker engine with the project's image, for tests that are skipped without one."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from chandlery.central_baseline.manifests.image import dockerfile, image

ROOT = Path(__file__).parents[1]


def docker(*words: str, folder: Path | None = None) -> str:
    """What docker says; its complaint is the error's text."""
    done = subprocess.run(
        ["docker", *words], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, (done.stdout + done.stderr)[-2000:]
    return done.stdout


@cache
def _build() -> None:
    """Of this checkout, as it is: an image that is there may hold an earlier one."""
    for words in (("compose", "version"), ("version",)):
        try:
            docker(*words)
        except (OSError, AssertionError):
            pytest.skip(f"no Docker engine: `docker {' '.join(words)}` fails")
    with NamedTemporaryFile("w") as file:
        file.write(dockerfile())
        file.flush()
        docker("build", "--tag", image(), "--file", file.name, str(ROOT))


@contextmanager
def composed(folder: Path) -> Iterator[None]:
    """The folder's compose file, up and healthy; nothing of it stays."""
    _build()
    try:
        docker("compose", "up", "--detach", "--wait", folder=folder)
        yield
    finally:
        docker("compose", "down", "--volumes", folder=folder)
