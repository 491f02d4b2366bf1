import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.manual.reader import Reader


@pytest.fixture
def reader() -> Iterator[Reader]:
    """Yield a user in a new network namespace. The folder name is short, because Unix
    socket paths are limited to 107 bytes.
    """
    inside = "ip link set lo up && echo ready && exec sleep infinity"
    command = ("unshare", "--net", "sh", "-c", inside)
    with (
        tempfile.TemporaryDirectory(prefix="reader-") as folder,
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as machine,
    ):
        assert machine.stdout is not None
        if machine.stdout.readline() != "ready\n":
            pytest.skip("network namespaces cannot be made here: run it as root")
        yield Reader(Path(folder), ("nsenter", f"--net=/proc/{machine.pid}/ns/net"))
        machine.kill()
