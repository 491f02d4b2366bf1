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

from chandlery.common.durable_files import flush_tree, rename_durably
from chandlery.common.install_info import extras_install_hint
from chandlery.node.compiled.loading import (
    CHECKSUM_FILE,
    MODULES,
    MYPYC_GROUP_NAME,
    compute_build_checksum,
    extension_path,
)
from chandlery.node.compiled.preparing import rewrite_for_mypyc

MYPY_FLAGS = (
    "--config-file=",
    "--follow-imports=silent",
    # Hide third-party packages from mypyc, so that the compiled code does not depend on
    # their installed versions.
    "--no-site-packages",
    "--ignore-missing-imports",
)
MYPYC_TRANSLATION_SCRIPT = f"""
import json, sys
from mypyc.build import mypycify
made = mypycify(sys.argv[1:], multi_file=True, \
group_name={MYPYC_GROUP_NAME!r})
print(json.dumps([made[0].include_dirs, {{m.name: m.sources for m in made}}]))
"""
SMOKE_TEST_SCRIPT = """
import pathlib, sys
from chandlery.node.compiled.loading import MODULES, load
load(pathlib.Path(sys.argv[1]))
for name in MODULES: __import__(name)
"""
COMPILER_FLAGS = (
    "-c",
    "-O1",
    "-fno-plt",
    "-w",
    "-DNDEBUG",
    "-fwrapv",
    "-fPIC",
    "-fvisibility=hidden",
)
LINKER_FLAGS = {"darwin": ("-bundle", "-undefined", "dynamic_lookup")}
MAX_PARALLEL_COMPILERS = 8
"""Maximum number of parallel C compilers. Each needs a few hundred megabytes."""
COMPILE_PROGRESS_STEPS = 4


class CompilationFailed(Exception):
    """Compilation failed. The message gives the cause and, if known, the fix."""


def build_compiled_modules(
    files: dict[str, bytes], place: Path, say: Callable[[str], None]
) -> bool:
    """Compile the sources `files` into the directory `place`, and delete older builds.

    Return True if a working build already existed. Raises CompilationFailed or OSError.
    """
    if place.is_dir():
        # If the existing build fails to load, rebuild it.
        with suppress(CompilationFailed):
            _check_build_is_importable(place)
            return True
    compiler = _find_c_compiler()
    place.parent.mkdir(exist_ok=True)
    say("compiling the node to reduce its CPU use (about a minute, only once)")
    with (
        tempfile.TemporaryDirectory() as work_dir,
        tempfile.TemporaryDirectory(dir=place.parent, prefix=".") as temp_dir,
    ):
        staging_dir = Path(temp_dir, place.name)
        staging_dir.mkdir()
        includes, c_sources = _translate_to_c(files, Path(work_dir))
        command = [*compiler, *COMPILER_FLAGS, *(f"-I{folder}" for folder in includes)]
        _compile_c_files(
            command,
            [c for paths in c_sources.values() for c in paths],
            Path(work_dir),
            say,
        )
        link_command = [*compiler, *LINKER_FLAGS.get(sys.platform, ["-shared"])]
        for name, c_files in c_sources.items():
            objects = [f"{c}.o" for c in c_files]
            _run_command(
                [*link_command, *objects, "-o", str(extension_path(name, staging_dir))],
                Path(work_dir),
            )
        (staging_dir / CHECKSUM_FILE).write_bytes(compute_build_checksum(staging_dir))
        _check_build_is_importable(staging_dir)
        for old_build in place.parent.glob("[0-9a-f]" * len(place.name)):
            shutil.rmtree(old_build)
        flush_tree(staging_dir)
        rename_durably(staging_dir, place)
    return False


def _check_build_is_importable(build_dir: Path) -> None:
    _run_command(
        [sys.executable, "-P", "-c", SMOKE_TEST_SCRIPT, str(build_dir)], build_dir
    )


def _find_c_compiler() -> list[str]:
    """Return the C compiler's command. Raises CompilationFailed if a tool is
    missing.
    """
    if not all(map(find_spec, ("mypyc", "setuptools"))):
        raise CompilationFailed(f"mypyc is needed: {extras_install_hint('compile')}")
    mypy = f"mypy=={version('mypy')}"
    if mypy not in [line.split(";")[0].strip() for line in requires("chandlery") or ()]:
        raise CompilationFailed(
            f"the output of {mypy} is not tested: {extras_install_hint('compile')}"
        )
    cc_command = shlex.split(os.environ.get("CC", "")) or ["cc"]
    if not shutil.which(cc_command[0]):
        raise CompilationFailed(
            f"a C compiler is needed, but {cc_command[0]} was not found (apt install "
            "build-essential; xcode-select --install)"
        )
    headers = sysconfig.get_path("include")
    if not Path(headers, "Python.h").exists():
        package = f"python{sysconfig.get_python_version()}-dev"
        raise CompilationFailed(f"Python.h is needed (apt install {package})")
    return [*cc_command, f"-I{headers}"]


def _translate_to_c(
    files: dict[str, bytes], work_dir: Path
) -> tuple[list[str], dict[str, list[str]]]:
    """Run mypyc, and return the include directories and each module's C files."""
    for name, content in {**files, "__init__.py": b""}.items():
        file = work_dir / "chandlery" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    paths = [f"{module.replace('.', '/')}.py" for module in MODULES]
    for path in paths:
        try:
            text = rewrite_for_mypyc((work_dir / path).read_text("utf-8"), path)
        except (SyntaxError, ValueError) as error:
            raise CompilationFailed(f"{path}: {error}") from error
        (work_dir / path).write_text(text, "utf-8")
    output = _run_command(
        [sys.executable, "-P", "-c", MYPYC_TRANSLATION_SCRIPT, *MYPY_FLAGS, *paths],
        work_dir,
    )
    includes, c_sources = json.loads(output.splitlines()[-1])
    return includes, c_sources


def _compile_c_files(
    command: list[str], files: list[str], work_dir: Path, report: Callable[[str], None]
) -> None:
    sizes = {file: (work_dir / file).stat().st_size for file in files}
    files = sorted(files, key=sizes.__getitem__, reverse=True)
    total = sum(sizes.values())
    done_bytes = 0
    last_step = 0

    def compile_file(file: str) -> int:
        _run_command([*command, file, "-o", f"{file}.o"], work_dir)
        return sizes[file]

    with ThreadPoolExecutor(
        min(MAX_PARALLEL_COMPILERS, os.cpu_count() or 1)
    ) as threads:
        for size in threads.map(compile_file, files):
            done_bytes += size
            if (
                last_step
                < (step := COMPILE_PROGRESS_STEPS * done_bytes // total)
                < COMPILE_PROGRESS_STEPS
            ):
                last_step = step
                report(f"the node is {100 * done_bytes // total} % compiled")


def _run_command(command: Sequence[str], folder: Path) -> str:
    """Run a command and return its standard output.

    If the command fails, raise CompilationFailed with the first error line that it
    printed.
    """
    completed = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, errors="replace"
    )
    if completed.returncode:
        lines = (completed.stdout + completed.stderr).splitlines()
        errors = [line for line in lines if "error:" in line] or lines[-1:]
        fallback = f"{command[0]} ended with code {completed.returncode}"
        raise CompilationFailed(errors[0] if errors else fallback)
    return completed.stdout
