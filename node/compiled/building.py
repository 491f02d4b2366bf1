"""Compiles the node's modules with mypyc and the system's C compiler.

The output directory appears atomically, and only after a test process has imported it.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import requires, version
from importlib.util import find_spec
from pathlib import Path

from chandlery.common.installed import how_to_get_extras
from chandlery.node.compiled.loading import (
    CHECKSUM,
    GROUP,
    MODULES,
    checksum_of,
    file_of,
)
from chandlery.node.compiled.preparing import prepared

CHECKING = (
    "--config-file=",
    "--follow-imports=silent",
    # Hide third-party packages from mypyc, so that the compiled code does not depend on
    # their installed versions.
    "--no-site-packages",
    "--ignore-missing-imports",
)
TRANSLATE = f"""
import json, sys
from mypyc.build import mypycify
made = mypycify(sys.argv[1:], multi_file=True, group_name={GROUP!r})
print(json.dumps([made[0].include_dirs, {{m.name: m.sources for m in made}}]))
"""
TRY = """
import pathlib, sys
from chandlery.node.compiled.loading import MODULES, load
load(pathlib.Path(sys.argv[1]))
for name in MODULES: __import__(name)
"""
COMPILING = (
    "-c",
    "-O1",
    "-fno-plt",
    "-w",
    "-DNDEBUG",
    "-fwrapv",
    "-fPIC",
    "-fvisibility=hidden",
)
LINKING = {"darwin": ("-bundle", "-undefined", "dynamic_lookup")}
MAX_COMPILERS = 8
"""Maximum number of parallel C compilers. Each needs a few hundred megabytes."""
PROGRESS_STEPS = 4


class NotCompiled(Exception):
    """Compilation failed. The message gives the cause and, if known, the fix."""


def build(files: dict[str, bytes], place: Path, say: Callable[[str], None]) -> bool:
    """Compile the sources `files` into the directory `place`, and delete older builds.

    Return True if a working build already existed. Raises NotCompiled or OSError.
    """
    if place.is_dir():
        with suppress(NotCompiled):  # If the existing build fails to load, rebuild it.
            _try(place)
            return True
    compiler = _compiler()
    place.parent.mkdir(exist_ok=True)
    say("compiling the node to reduce its CPU use (about a minute, only once)")
    with (
        tempfile.TemporaryDirectory() as work,
        tempfile.TemporaryDirectory(dir=place.parent, prefix=".") as beside,
    ):
        made = Path(beside, place.name)
        made.mkdir()
        includes, parts = _translate(files, Path(work))
        command = [*compiler, *COMPILING, *(f"-I{folder}" for folder in includes)]
        _compile(command, [c for own in parts.values() for c in own], Path(work), say)
        linking = [*compiler, *LINKING.get(sys.platform, ["-shared"])]
        for name, own in parts.items():
            objects = [f"{c}.o" for c in own]
            _run([*linking, *objects, "-o", str(file_of(name, made))], Path(work))
        (made / CHECKSUM).write_bytes(checksum_of(made))
        _try(made)
        for other in place.parent.glob("[0-9a-f]" * len(place.name)):
            shutil.rmtree(other)
        made.rename(place)
    return False


def _try(place: Path) -> None:
    _run([sys.executable, "-P", "-c", TRY, str(place)], place)


def _compiler() -> list[str]:
    """Return the C compiler's command. Raises NotCompiled if a tool is missing."""
    if not all(map(find_spec, ("mypyc", "setuptools"))):
        raise NotCompiled(f"mypyc is needed: {how_to_get_extras('compile')}")
    mypy = f"mypy=={version('mypy')}"
    if mypy not in [line.split(";")[0].strip() for line in requires("chandlery") or ()]:
        raise NotCompiled(
            f"the output of {mypy} is not tested: {how_to_get_extras('compile')}"
        )
    words = shlex.split(os.environ.get("CC", "")) or ["cc"]
    if not shutil.which(words[0]):
        raise NotCompiled(
            f"a C compiler is needed, but {words[0]} was not found (apt install "
            "build-essential; xcode-select --install)"
        )
    headers = sysconfig.get_path("include")
    if not Path(headers, "Python.h").exists():
        raise NotCompiled("Python.h is needed (apt install python3-dev)")
    return [*words, f"-I{headers}"]


def _translate(
    files: dict[str, bytes], work: Path
) -> tuple[list[str], dict[str, list[str]]]:
    """Run mypyc, and return the include directories and each module's C files."""
    for name, content in {**files, "__init__.py": b""}.items():
        file = work / "chandlery" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    paths = [f"{module.replace('.', '/')}.py" for module in MODULES]
    for path in paths:
        try:
            text = prepared((work / path).read_text("utf-8"), path)
        except (SyntaxError, ValueError) as error:
            raise NotCompiled(f"{path}: {error}") from error
        (work / path).write_text(text, "utf-8")
    said = _run([sys.executable, "-P", "-c", TRANSLATE, *CHECKING, *paths], work)
    includes, parts = json.loads(said.splitlines()[-1])
    return includes, parts


def _compile(
    command: list[str], files: list[str], work: Path, say: Callable[[str], None]
) -> None:
    sizes = {file: (work / file).stat().st_size for file in files}
    files = sorted(files, key=sizes.__getitem__, reverse=True)
    total, done, told = sum(sizes.values()), 0, 0

    def one(file: str) -> int:
        _run([*command, file, "-o", f"{file}.o"], work)
        return sizes[file]

    with ThreadPoolExecutor(min(MAX_COMPILERS, os.cpu_count() or 1)) as threads:
        for size in threads.map(one, files):
            done += size
            if told < (reached := PROGRESS_STEPS * done // total) < PROGRESS_STEPS:
                told = reached
                say(f"the node is {100 * done // total} % compiled")


def _run(command: Sequence[str], folder: Path) -> str:
    """Run a command and return its standard output.

    If the command fails, raise NotCompiled with the first error line that it printed.
    """
    ended = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, errors="replace"
    )
    if ended.returncode:
        lines = (ended.stdout + ended.stderr).splitlines()
        errors = [line for line in lines if "error:" in line] or lines[-1:]
        silent = f"{command[0]} ended with code {ended.returncode}"
        raise NotCompiled(errors[0] if errors else silent)
    return ended.stdout
