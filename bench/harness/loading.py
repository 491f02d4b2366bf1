"""Executes a workload's file, checks its classes, and describes them as a profile.

The file may import modules that lie next to it. A load generator in another process
gets the bytes of all these files, because it may run on another machine.
"""

import ast
import hashlib
import inspect
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

from chandlery.bench.errors import BenchError, converting_read_errors
from chandlery.bench.harness.chain import ChainWorkload
from chandlery.bench.harness.definition import (
    OPERATION_ATTRIBUTE,
    Workload,
    operations_of,
    overrides_hook,
)
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.service import (
    VALID_HEADERS_DESCRIPTION,
    ServiceWorkload,
    are_valid_headers,
)
from chandlery.bench.workload.profile import (
    READ,
    WRITE,
    OperationProfile,
    SourceDigest,
    WorkloadProfile,
)
from chandlery.common.documents import decode_text, read_bytes

MODULE_NAME = "_chandlery_workload"
SOURCE_BYTES_MAX = 4 << 20
CONTRACT_FOLDERS = ("", "contracts", "src")
CONTRACT_SUFFIXES = (".json", ".abi", ".vy", ".sol")
WORKLOAD_HOOK_NAMES = ("setup", "setup_user", "read_back")
SETTING_VALIDATORS: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "noun": ("a string", lambda value: isinstance(value, str)),
    "command": ("a string", lambda value: isinstance(value, str)),
    "health_path": ("a path such as /health", lambda value: str(value)[:1] == "/"),
    "wei_per_write": (
        "a whole number",
        lambda value: type(value) is int and value >= 0,
    ),
    "headers": (VALID_HEADERS_DESCRIPTION, are_valid_headers),
}
"""What each class attribute of a workload must be, and the test for that."""
W = TypeVar("W", bound=Workload[Any, Any])
# The modules that the last workload imported from its folder.
_sibling_modules: list[str] = []


@dataclass(frozen=True, slots=True)
class WorkloadSource:
    """A workload's file and the sibling modules that it imports. `files` maps their
    paths, relative to the workload's folder, to their contents.
    """

    path: Path
    files: Mapping[str, bytes] = field(repr=False)


@dataclass(frozen=True, slots=True)
class WorkloadFile:
    """A user's workload that has been executed and checked."""

    source: WorkloadSource
    profile: WorkloadProfile
    chain: type[ChainWorkload] | None
    service: type[ServiceWorkload] | None

    @property
    def code(self) -> UserCode:
        """The files whose lines error messages name."""
        return _user_code_of(self.source)


def load_workload(path: Path) -> WorkloadFile:
    """Execute a workload's file. Raises BenchError, with the line if there is one."""
    if path.suffix != ".py":
        # Executing another file by mistake could show its secrets in an error.
        raise BenchError("--workload needs a Python file, whose name ends with .py")
    with converting_read_errors():
        data = read_bytes(path, SOURCE_BYTES_MAX)
        text = decode_text(data, str(path))
    path = path.resolve()
    module = _execute_module(path, text)
    with converting_read_errors():
        files = {path.name: data} | {
            sibling.relative_to(path.parent).as_posix(): read_bytes(sibling)
            for sibling in _sibling_files()
        }
    source = WorkloadSource(path, files)
    code = _user_code_of(source)
    chain = _find_workload_class(module, ChainWorkload, code)
    service = _find_workload_class(module, ServiceWorkload, code)
    classes = [found for found in (chain, service) if found is not None]
    if not classes:
        raise WorkloadError(
            f"{code.format_location(str(path), None)} defines no workload: subclass "
            "ChainWorkload or ServiceWorkload from chandlery.workload"
        )
    for workload_class in classes:
        _check_workload_class(workload_class, code)
    if chain is not None and service is not None:
        _check_same_operations(chain, service, code)
    profile = _build_profile(classes, source)
    served = _service_files(service, path.parent) | _contract_files(text, path.parent)
    profile = replace(profile, digests=_source_digests({**files, **served}))
    return WorkloadFile(source, profile, chain, service)


def load_workload_copy(source: WorkloadSource, scratch: Path) -> WorkloadFile:
    """Execute a workload in a load generator. The original files are used if this
    machine has them unchanged. Otherwise copies are written to `scratch`.
    """
    folder = source.path.parent
    with suppress(OSError):
        if all((folder / n).read_bytes() == data for n, data in source.files.items()):
            return load_workload(source.path)
    for name, data in source.files.items():
        if not (scratch / name).resolve().is_relative_to(scratch.resolve()):
            raise BenchError(f"'{name}' is not in the workload's folder")
        (scratch / name).parent.mkdir(parents=True, exist_ok=True)
        (scratch / name).write_bytes(data)
    return load_workload(scratch / source.path.name)


def changed_files(profile: WorkloadProfile, path: Path) -> list[Path]:
    """Return the files of a stored run's workload that are missing or have changed.
    `path` is where its main file is now. No code is executed.
    """
    folder, changed = path.resolve().parent, []
    for number, digest in enumerate(profile.digests):
        file = folder / digest.path if number else path
        if not file.is_file() or _sha256(file.read_bytes()) != digest.sha256:
            changed.append(file)
    return changed if profile.digests else [path]


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def _source_digests(files: Mapping[str, bytes]) -> tuple[SourceDigest, ...]:
    return tuple(SourceDigest(name, _sha256(data)) for name, data in files.items())


def _user_code_of(source: WorkloadSource) -> UserCode:
    return UserCode([source.path.parent / name for name in source.files])


def _service_files(
    service: type[ServiceWorkload] | None, folder: Path
) -> dict[str, bytes]:
    """Return the Python files next to the workload that the service's command names."""
    with suppress(ValueError):  # The target reports a command with unbalanced quotes.
        return {
            word: (folder / word).read_bytes()
            for word in shlex.split(service.command if service else "")
            if word.endswith(".py") and (folder / word).is_file()
        }
    return {}


def _contract_files(text: str, folder: Path) -> dict[str, bytes]:
    """Return the contract files in `folder` that the workload's calls of `deploy` and
    `contract` name with a string literal.
    """
    names = [
        argument.value.partition(":")[0]
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call)
        and getattr(call.func, "attr", "") in ("deploy", "contract")
        for argument in [*call.args, *(keyword.value for keyword in call.keywords)]
        if isinstance(argument, ast.Constant) and isinstance(argument.value, str)
    ]
    candidates = [name for name in names if name.endswith(CONTRACT_SUFFIXES)] + [
        Path(inside, name + suffix).as_posix()
        for name in names
        if name.isidentifier()
        for inside in CONTRACT_FOLDERS
        for suffix in CONTRACT_SUFFIXES
    ]
    files = {}
    for name in candidates:
        with suppress(OSError):  # The setup reports a contract that cannot be read.
            if not Path(name).is_absolute():
                files[name] = (folder / name).read_bytes()
    return files


# Executing the file


def _execute_module(path: Path, text: str) -> ModuleType:
    while _sibling_modules:
        sys.modules.pop(_sibling_modules.pop(), None)
    module = sys.modules[MODULE_NAME] = ModuleType(MODULE_NAME)
    module.__file__ = str(path)
    try:
        with _importing_from(path.parent):
            exec(compile(text, str(path), "exec", dont_inherit=True), vars(module))
    except (Exception, SystemExit) as error:
        # A sibling that failed is not among the imported modules.
        code = UserCode([path, *_sibling_files(), *path.parent.glob("*.py")])
        raise WorkloadError(code.describe(error)) from None
    return module


@contextmanager
def _importing_from(folder: Path) -> Iterator[None]:
    """Let the `with` block import modules from `folder`, and note which it imports."""
    before, writes_no_bytecode = set(sys.modules), sys.dont_write_bytecode
    sys.path.insert(0, str(folder))
    sys.path_importer_cache.pop(str(folder), None)
    sys.dont_write_bytecode = True
    try:
        yield
    finally:
        sys.dont_write_bytecode = writes_no_bytecode
        # The folder moves to the end of the search path, so that a file such as
        # `queue.py` cannot replace a module that the benchmark imports later.
        sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))
        _sibling_modules.extend(
            name
            for name in sorted(sys.modules.keys() - before)
            if _is_imported_from(folder, name)
        )


def _is_imported_from(folder: Path, module: str) -> bool:
    """Return whether a module was found through `folder`, rather than in a virtual
    environment somewhere below it.
    """
    stem = folder.joinpath(*module.split("."))
    file = getattr(sys.modules[module], "__file__", None)
    return file in (f"{stem}.py", str(stem / "__init__.py"))


def _sibling_files() -> list[Path]:
    return [Path(str(sys.modules[name].__file__)) for name in _sibling_modules]


# Checking the classes


def _find_workload_class(
    module: ModuleType, base: type[W], code: UserCode
) -> type[W] | None:
    """Return the module's subclass of `base`, ignoring the bases of other classes."""
    subclasses = dict.fromkeys(
        value
        for value in vars(module).values()
        if inspect.isclass(value) and issubclass(value, base) and value is not base
    )
    leaves = [
        one
        for one in subclasses
        if not any(one in other.__mro__[1:] for other in subclasses)
    ]
    if len(leaves) > 1:
        names = " and ".join(sorted(one.__name__ for one in leaves))
        raise WorkloadError(
            f"{code.location_of(leaves[-1])}: {names} are each a {base.__name__}; keep "
            "one"
        )
    return leaves[0] if leaves else None


def _check_workload_class(workload: type[Any], code: UserCode) -> None:
    name, operations = workload.__name__, operations_of(workload)
    hooks = {
        hook: getattr(workload, hook)
        for hook in WORKLOAD_HOOK_NAMES
        if overrides_hook(workload, hook)
    }
    methods = hooks | {n: operation.function for n, operation in operations.items()}
    for method, function in methods.items():
        if problem := _method_problem(method, function, method in hooks):
            raise WorkloadError(f"{code.location_of(function)}: {problem}")
    if not operations:
        raise WorkloadError(
            f"{code.location_of(workload)}: {name} has no operation; mark a method "
            "with @read or @write"
        )
    for attribute, (wanted, is_right) in SETTING_VALIDATORS.items():
        if hasattr(workload, attribute) and not is_right(getattr(workload, attribute)):
            place = code.location_of(workload)
            raise WorkloadError(f"{place}: {name}.{attribute} must be {wanted}")
    with code.adding_location_to_errors(workload.__init__):
        workload()


def _method_problem(name: str, function: Any, is_hook: bool) -> str | None:
    if is_hook and hasattr(function, OPERATION_ATTRIBUTE):
        return f"an operation cannot be named {name}"
    if not inspect.iscoroutinefunction(function):
        return f"{name} must be an `async def` method without `yield`"
    try:
        inspect.signature(function).bind(None, None)
    except TypeError:
        is_target = is_hook and name != "setup_user"
        argument = "the chain or the service" if is_target else "the user"
        return f"{name} must take two arguments: self and {argument}"
    return None


def _check_same_operations(first: type[Any], second: type[Any], code: UserCode) -> None:
    """Raise WorkloadError unless both backends would get the same load and audit."""
    for one, other in ((first, second), (second, first)):
        other_operations = operations_of(other)
        for name, definition in operations_of(one).items():
            if name not in other_operations or definition != replace(
                other_operations[name], function=definition.function
            ):
                raise WorkloadError(
                    f"{code.location_of(definition.function)}: {other.__name__} needs "
                    f"an operation {name} with the same decorator and weight, so that "
                    "both backends get the same load"
                )
        if overrides_hook(one, "read_back") and not overrides_hook(other, "read_back"):
            raise WorkloadError(
                f"{code.location_of(one.read_back)}: {other.__name__} needs a "
                "read_back too, so that both backends are audited alike"
            )


def _build_profile(
    classes: Sequence[type[Workload[Any, Any]]], source: WorkloadSource
) -> WorkloadProfile:
    operations = operations_of(classes[0])
    writes = tuple(name for name, one in operations.items() if one.kind == WRITE)
    reads = tuple(name for name, one in operations.items() if one.kind == READ)
    counted = writes or reads
    default_noun = counted[0].replace("_", " ") if len(counted) == 1 else ""
    noun = next((one.noun for one in classes if one.noun), default_noun)
    noun = noun or (WRITE if writes else READ)
    has_read_back = overrides_hook(classes[0], "read_back")
    return WorkloadProfile(
        name=source.path.stem,
        operations=tuple(
            OperationProfile(name, one.kind, one.weight)
            for name, one in operations.items()
        ),
        counted=counted,
        audited=tuple(n for n in writes if has_read_back and operations[n].is_audited),
        main_read=max(reads, key=lambda name: operations[name].weight, default=""),
        noun=noun,
        plural=_pluralize(noun),
        file=str(source.path),
    )


def _pluralize(noun: str) -> str:
    if noun.endswith(("s", "x", "z", "ch", "sh")):
        return noun + "es"
    if noun.endswith("y") and noun[-2:-1] not in "aeiou":
        return noun[:-1] + "ies"
    return noun + "s"
