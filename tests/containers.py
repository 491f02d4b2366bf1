"""Helpers that build and run the project's Docker image. Tests skip without Docker."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from chandlery.central_baseline.manifests.image import dockerfile, image_tag

ROOT = Path(__file__).parents[1]


def docker(*words: str, folder: Path | None = None) -> str:
    """Run docker and return its output. On failure, the error includes its stderr."""
    done = subprocess.run(
        ["docker", *words], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, (done.stdout + done.stderr)[-2000:]
    return done.stdout


@cache
def _build() -> None:
    """Build the image from this checkout, because an existing image may be outdated."""
    for words in (("compose", "version"), ("version",)):
        try:
            docker(*words)
        except (OSError, AssertionError):
            pytest.skip(f"no Docker engine: `docker {' '.join(words)}` fails")
    with NamedTemporaryFile("w") as file:
        file.write(dockerfile())
        file.flush()
        docker("build", "--tag", image_tag(), "--file", file.name, str(ROOT))


@contextmanager
def composed(folder: Path) -> Iterator[None]:
    """Start the folder's Compose project, wait until it is healthy, and remove it
    afterwards.
    """
    _build()
    try:
        docker("compose", "up", "--detach", "--wait", folder=folder)
        yield
    finally:
        docker("compose", "down", "--volumes", folder=folder)
