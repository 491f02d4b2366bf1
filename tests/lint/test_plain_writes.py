"""Checks that lasting files are written only through `chandlery.common.durable_files`.

A plainly written file can be empty after a power loss. The tables below list the plain
writes that remain, with the most that each file may have.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.test_tidy import PACKAGES, ROOT

pytestmark = pytest.mark.lint

WRITING_CALL = re.compile(
    r".*\.(write_text|write_bytes)|shutil\.copy(|2|file|tree)|os\.f(data)?sync"
)
OPENING_CALL = re.compile(r"(.*\.)?(fd)?open")
WRITING_MODE = re.compile(r"[bt+]*[wax][bt+]*")

FLUSHED_BY_OTHER_MEANS = {
    "chandlery_common/durable_files.py": 4,
    "bench/load/workers.py": 2,
    "bench/results/samples.py": 1,
    "central_baseline/backup/archive.py": 2,
    "central_baseline/backup/replay.py": 1,
    "node/cli/simulate.py": 1,
    "node/compiled/building.py": 3,
    "contract_testing/devchain/journal.py": 1,
    "node/storage/directory.py": 2,
    "node/storage/safety_log.py": 2,
    "node/storage/system.py": 3,
}
LOGS_AND_LOCKS = {
    "bench/cluster/launch.py": 1,
    "bench/faults/commands.py": 1,
    "bench/live/server.py": 1,
    "bench/machine/cleanup.py": 1,
    "bench/targets/funds_record.py": 1,
    "bench/targets/preparation.py": 1,
    "bench/targets/processes.py": 1,
    "central_baseline/composition/web_tier.py": 1,
    "central_baseline/config.py": 2,
    "central_baseline/copying.py": 1,
    "central_baseline/servers/installer.py": 1,
    "chandlery_common/log_files.py": 2,
    "chandlery_common/processes/launching.py": 1,
    "node/storage/journals.py": 1,
    "node/app/logs.py": 1,
    "contract_testing/testing/network.py": 1,
}
KERNEL_SETTINGS = {
    "bench/capacity/delegation.py": 3,
    "bench/capacity/quota.py": 6,
    "bench/targets/mount_namespace.py": 3,
    "chandlery_common/emulated_network.py": 1,
    "chandlery_common/processes/children.py": 2,
}
TEMPORARY_FILES = {
    "bench/faults/corruption.py": 1,
    "bench/faults/devices.py": 3,
    "bench/faults/distances.py": 1,
    "bench/faults/loop_disk.py": 2,
    "bench/harness/loading.py": 1,
    "bench/live/background_errors.py": 1,
    "bench/results/machine.py": 1,
    "bench/targets/application.py": 3,
    "bench/targets/launch.py": 2,
    "bench/targets/synthetic_target.py": 2,
    "bench/targets/working_copy.py": 3,
    "bench/teaching/story/classroom.py": 1,
    "bench/teaching/story/recording.py": 1,
    "central_baseline/benchmark.py": 1,
    "central_baseline/composition/prepared_dump.py": 1,
    "central_baseline/servers/watchdog.py": 2,
    "contract_testing/sources/vyper_compilation.py": 1,
    "node/networks/node_files.py": 1,
    "node/simulation/repairs.py": 2,
    "node/storage/snapshot_file.py": 1,
}
BUILD_SCRIPTS = {
    "node/chain/contract/build.py": 1,
    "node/execution/rust/licenses.py": 1,
    "node/execution/rust/provide.py": 2,
    "shop_contract/build.py": 1,
}
ALLOWED = (
    FLUSHED_BY_OTHER_MEANS
    | LOGS_AND_LOCKS
    | KERNEL_SETTINGS
    | TEMPORARY_FILES
    | BUILD_SCRIPTS
)


def plain_writes(text: str) -> Iterator[int]:
    """Yield the line of each call that creates, writes or flushes a file."""
    for call in ast.walk(ast.parse(text)):
        if not isinstance(call, ast.Call):
            continue
        name = ast.unparse(call.func)
        if WRITING_CALL.fullmatch(name) or (
            OPENING_CALL.fullmatch(name) and opens_for_writing(call)
        ):
            yield call.lineno


def opens_for_writing(call: ast.Call) -> bool:
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    return any(
        WRITING_MODE.fullmatch(str(argument.value))
        if isinstance(argument, ast.Constant)
        else "O_CREAT" in ast.unparse(argument)
        for argument in arguments
    )


def product_files() -> Iterator[Path]:
    for package in PACKAGES:
        yield from sorted((ROOT / package).rglob("*.py"))


def test_lasting_files_are_written_through_the_durable_function():
    found = {
        str(path.relative_to(ROOT)): sorted(plain_writes(path.read_text()))
        for path in product_files()
    }
    assert found["chandlery_common/durable_files.py"]
    excess = {name: at for name, at in found.items() if len(at) > ALLOWED.get(name, 0)}
    assert not excess, "use write_durably, or list a file that nobody needs later"


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("(folder / 'node.toml').write_text(text)", 1),
        ("path.open('wb')", 1),
        ("open(path, mode='a')", 1),
        ("os.open(path, os.O_WRONLY | os.O_CREAT)", 1),
        ("shutil.copyfile(source, path)", 1),
        ("os.fsync(fd)", 1),
        ("path.open('rb'); open(path); write_durably(path, text)", 0),
    ],
)
def test_plain_writes_are_recognized(code, count):
    assert len(list(plain_writes(code))) == count
