"""Executes a workload's file, checks its classes, and describes them as a profile.

The file may import modules that lie next to it. A load generator in another process
gets the bytes of all these files, because it may run on another machine.
"""

import ast
import hashlib
import inspect
import shlex
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any

from chandlery.bench.errors import BenchError, read_errors_as_bench_errors
from chandlery.bench.harness.chain import ChainWorkload
from chandlery.bench.harness.definition import (
    OPERATION_MARKER_ATTRIBUTE,
    Workload,
    overrides_hook,
    workload_operations,
    workload_roles,
)
from chandlery.bench.harness.http import EXPECTED_HEADERS_FORMAT, are_valid_headers
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.service import ServiceWorkload
from chandlery.bench.harness.settings import (
    COMMAND_SETTINGS,
    read_declarations,
)
from chandlery.bench.workload.contracts import find_artifact
from chandlery.bench.workload.profile import (
    READ_OPERATION_KIND,
    WRITE_OPERATION_KIND,
    OperationProfile,
    SourceFileDigest,
    WorkloadProfile,
)
from chandlery.common.documents import decode_text, read_bytes
from chandlery.contract_testing.sources.project import ContractNotFound

WORKLOAD_MODULE_NAME = "_chandlery_workload"
SOURCE_BYTES_MAX = 4 << 20
CONTRACT_FOLDERS = ("", "contracts", "src")
CONTRACT_SUFFIXES = (".json", ".abi", ".vy", ".sol")
WORKLOAD_HOOK_NAMES = ("setup", "setup_user", "read_back")
CHECK_BY_WORKLOAD_ATTRIBUTE: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "noun": ("a string", lambda value: isinstance(value, str)),
    "command": ("a string", lambda value: isinstance(value, str)),
    "health_path": ("a path such as /health", lambda value: str(value)[:1] == "/"),
    "wei_per_write": (
        "a whole number",
        lambda value: type(value) is int and value >= 0,
    ),
    "headers": (EXPECTED_HEADERS_FORMAT, are_valid_headers),
}
"""What each class attribute of a workload must be, and the test for that."""
# The modules that the last workload imported from its folder.
_workload_helper_modules: list[str] = []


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
    workload_profile: WorkloadProfile
    chain_workload_class: type[ChainWorkload] | None
    service_workload_class: type[ServiceWorkload] | None

    @property
    def user_code(self) -> UserCode:
        """The files whose lines error messages name."""
        return _user_code_from_source(self.source)

    def is_audited_on(self, backend: str) -> bool:
        """Return whether writes can be audited. Only a service needs a read-back."""
        service = self.service_workload_class
        if backend == "chain" or service is None:
            return True
        return overrides_hook(service, "read_back")


def load_workload(path: Path) -> WorkloadFile:
    """Execute a workload's file. Raises BenchError, with the line if there is one."""
    if path.suffix != ".py":
        # Executing another file by mistake could show its secrets in an error.
        raise BenchError("--workload needs a Python file, whose name ends with .py")
    with read_errors_as_bench_errors():
        data = read_bytes(path, SOURCE_BYTES_MAX)
        text = decode_text(data, str(path))
    path = path.resolve()
    module = _execute_module(path, text)
    with read_errors_as_bench_errors():
        files = {path.name: data} | {
            sibling.relative_to(path.parent).as_posix(): read_bytes(sibling)
            for sibling in _workload_helper_files()
        }
    source = WorkloadSource(path, files)
    code = _user_code_from_source(source)
    chain = _find_workload_class(module, ChainWorkload, code)
    service = _find_workload_class(module, ServiceWorkload, code)
    classes = [cls for cls in (chain, service) if cls is not None]
    if not classes:
        raise WorkloadError(
            f"{code.format_location(str(path), None)} defines no workload: subclass "
            "ChainWorkload or ServiceWorkload from chandlery.workload"
        )
    for workload_class in classes:
        _check_workload_class(workload_class, code)
    if chain is not None and service is not None:
        _require_same_operations(chain, service, code)
    profile = _build_workload_profile(classes, source)
    if service is not None:
        declared = read_declarations(service)
        is_audited = profile.audited and overrides_hook(service, "read_back")
        if declared.values.get("invariants") and not is_audited:
            declared.errors.append(
                f"{service.__name__}.invariants are checked by the audit, which needs "
                "read_back and an audited @write"
            )
        if declared.errors:
            location = code.location_of_definition(service)
            raise WorkloadError(f"{location}: {'; '.join(declared.errors)}")
        name = declared.values.get("name", "").strip()
        profile = replace(profile, declared_name=name)
    if chain is not None and chain.invariants and not profile.audited:
        raise WorkloadError(
            f"{code.location_of_definition(chain)}: {chain.__name__}.invariants are "
            "checked by the audit, which needs an audited @write"
        )
    extra_files = _service_files(service, path.parent) | _contract_files(
        text, path.parent
    )
    profile = replace(profile, digests=_source_digests({**files, **extra_files}))
    return WorkloadFile(source, profile, chain, service)


def load_workload_from_source(source: WorkloadSource, temp_dir: Path) -> WorkloadFile:
    """Execute a workload in a load generator. The original files are used if this
    machine has them unchanged. Otherwise copies are written to `temp_dir`.
    """
    folder = source.path.parent
    with suppress(OSError):
        if all((folder / n).read_bytes() == data for n, data in source.files.items()):
            return load_workload(source.path)
    for name, data in source.files.items():
        if not (temp_dir / name).resolve().is_relative_to(temp_dir.resolve()):
            raise BenchError(f"'{name}' is not in the workload's folder")
        (temp_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (temp_dir / name).write_bytes(data)
    return load_workload(temp_dir / source.path.name)


def workload_files_changed_since_run(
    profile: WorkloadProfile, path: Path
) -> list[Path]:
    """Return the files of a stored run's workload that are missing or have changed.
    `path` is where its main file is now. No code is executed.
    """
    folder = path.resolve().parent
    changed = []
    for number, digest in enumerate(profile.digests):
        file = folder / digest.path if number else path
        if not file.is_file() or _sha256(file.read_bytes()) != digest.sha256:
            changed.append(file)
    return changed if profile.digests else [path]


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def _source_digests(files: Mapping[str, bytes]) -> tuple[SourceFileDigest, ...]:
    return tuple(SourceFileDigest(name, _sha256(data)) for name, data in files.items())


def _user_code_from_source(source: WorkloadSource) -> UserCode:
    return UserCode([source.path.parent / name for name in source.files])


def _service_files(
    service: type[ServiceWorkload] | None, folder: Path
) -> dict[str, bytes]:
    """Return the Python files next to the workload that the service's commands name."""
    if service is None:
        return {}
    declared = read_declarations(service).values
    commands = [declared.get(name, "") for name in COMMAND_SETTINGS]
    with suppress(ValueError):  # The target reports a command with unbalanced quotes.
        return {
            arg: (folder / arg).read_bytes()
            for command in (service.command, *commands)
            for arg in shlex.split(command)
            if arg.endswith(".py") and (folder / arg).is_file()
        }
    return {}


def compile_contracts(source: WorkloadSource) -> None:
    """Compile the contracts that a workload names, so that a missing compiler or an
    error in a source ends the run before any target starts. Raises BenchError.
    """
    for name in _literal_arguments(source.files[source.path.name], "deploy"):
        try:
            find_artifact(name, source.path.parent)
        except BenchError as error:
            # The setup may first build that file, or may never make that call.
            if not isinstance(error.__context__, ContractNotFound):
                raise


def _literal_arguments(text: str | bytes, method: str) -> list[str]:
    """Return the contracts that calls of a method of `Chain` name with a literal."""
    position, keyword_name = {"deploy": (0, "name"), "contract": (1, "abi")}[method]
    return [
        argument.value
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call) and getattr(call.func, "attr", "") == method
        for argument in [
            *call.args[position : position + 1],
            *(one.value for one in call.keywords if one.arg == keyword_name),
        ]
        if isinstance(argument, ast.Constant) and isinstance(argument.value, str)
    ]


def _contract_files(text: str, folder: Path) -> dict[str, bytes]:
    """Return the contract files in `folder` that the workload names."""
    names = [
        name.partition(":")[0]
        for method in ("deploy", "contract")
        for name in _literal_arguments(text, method)
    ]
    candidates = [name for name in names if name.endswith(CONTRACT_SUFFIXES)] + [
        Path(subfolder, name + suffix).as_posix()
        for name in names
        if name.isidentifier()
        for subfolder in CONTRACT_FOLDERS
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
    while _workload_helper_modules:
        sys.modules.pop(_workload_helper_modules.pop(), None)
    module = sys.modules[WORKLOAD_MODULE_NAME] = ModuleType(WORKLOAD_MODULE_NAME)
    module.__file__ = str(path)
    try:
        with _allow_imports_from_folder(path.parent):
            exec(compile(text, str(path), "exec", dont_inherit=True), vars(module))
    except (Exception, SystemExit) as error:
        # A sibling that failed is not among the imported modules.
        code = UserCode([path, *_workload_helper_files(), *path.parent.glob("*.py")])
        raise WorkloadError(code.describe_error(error)) from None
    return module


@contextmanager
def _allow_imports_from_folder(folder: Path) -> Iterator[None]:
    """Let the `with` block import modules from `folder`, and note which it imports."""
    old_modules = set(sys.modules)
    writes_no_bytecode = sys.dont_write_bytecode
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
        _workload_helper_modules.extend(
            name
            for name in sorted(sys.modules.keys() - old_modules)
            if _is_module_from_folder(folder, name)
        )


def _is_module_from_folder(folder: Path, module: str) -> bool:
    """Return whether a module was found through `folder`, rather than in a virtual
    environment somewhere below it.
    """
    stem = folder.joinpath(*module.split("."))
    file = getattr(sys.modules[module], "__file__", None)
    return file in (f"{stem}.py", str(stem / "__init__.py"))


def _workload_helper_files() -> list[Path]:
    return [Path(str(sys.modules[name].__file__)) for name in _workload_helper_modules]


# Checking the classes


def _find_workload_class[WorkloadT: Workload[Any, Any]](
    module: ModuleType, base: type[WorkloadT], code: UserCode
) -> type[WorkloadT] | None:
    """Return the module's subclass of `base`, ignoring the bases of other classes."""
    subclasses = dict.fromkeys(
        value
        for value in vars(module).values()
        if inspect.isclass(value) and issubclass(value, base) and value is not base
    )
    leaves = [
        cls
        for cls in subclasses
        if not any(cls in other.__mro__[1:] for other in subclasses)
    ]
    if len(leaves) > 1:
        names = " and ".join(sorted(cls.__name__ for cls in leaves))
        raise WorkloadError(
            f"{code.location_of_definition(leaves[-1])}: {names} are each a "
            f"{base.__name__}; keep one"
        )
    return leaves[0] if leaves else None


def _check_workload_class(workload: type[Any], code: UserCode) -> None:
    name = workload.__name__
    operations = workload_operations(workload)
    hooks = {
        hook: getattr(workload, hook)
        for hook in WORKLOAD_HOOK_NAMES
        if overrides_hook(workload, hook)
    }
    if isinstance(hooks.get("read_back"), str):
        if not issubclass(workload, ServiceWorkload):
            raise WorkloadError(
                f"{code.location_of_definition(workload)}: {name}.read_back must be an "
                "`async def` method; only a service can be read back with SQL"
            )
        del hooks["read_back"]
    methods = hooks | {n: operation.function for n, operation in operations.items()}
    for method, function in methods.items():
        if problem := _why_workload_method_is_invalid(
            method, function, method in hooks
        ):
            raise WorkloadError(f"{code.location_of_definition(function)}: {problem}")
    if not operations:
        raise WorkloadError(
            f"{code.location_of_definition(workload)}: {name} has no operation; "
            "mark a method with @read or @write"
        )
    for attribute, (expected, is_valid) in CHECK_BY_WORKLOAD_ATTRIBUTE.items():
        if hasattr(workload, attribute) and not is_valid(getattr(workload, attribute)):
            location = code.location_of_definition(workload)
            raise WorkloadError(f"{location}: {name}.{attribute} must be {expected}")
    roles = [role.name for role in workload_roles(workload)]
    for operation in operations.values():
        if operation.role not in ["", *roles]:
            raise WorkloadError(
                f"{code.location_of_definition(operation.function)}: {name}.roles must "
                f"be a dict that gives the role {operation.role!r} a positive share"
            )
    if issubclass(workload, ChainWorkload) and not (
        isinstance(workload.invariants, Mapping)
        and all(map(inspect.iscoroutinefunction, workload.invariants.values()))
    ):
        raise WorkloadError(
            f"{code.location_of_definition(workload)}: {name}.invariants must be a "
            "dict of names and `async def` methods; only a service takes SQL"
        )
    with code.add_location_to_errors(workload.__init__):
        workload()


def _why_workload_method_is_invalid(
    name: str, function: Any, is_hook: bool
) -> str | None:
    if is_hook and hasattr(function, OPERATION_MARKER_ATTRIBUTE):
        return f"an operation cannot be named {name}"
    if not inspect.iscoroutinefunction(function):
        return f"{name} must be an `async def` method without `yield`"
    try:
        inspect.signature(function, annotation_format=Format.STRING).bind(None, None)
    except TypeError:
        is_target = is_hook and name != "setup_user"
        argument = "the chain or the service" if is_target else "the user"
        return f"{name} must take two arguments: self and {argument}"
    return None


def _require_same_operations(
    chain: type[Any], service: type[Any], code: UserCode
) -> None:
    """Raise WorkloadError unless both backends would get the same load and audit."""
    for cls, other in ((chain, service), (service, chain)):
        other_operations = workload_operations(other)
        for name, definition in workload_operations(cls).items():
            if name not in other_operations or definition != replace(
                other_operations[name], function=definition.function
            ):
                raise WorkloadError(
                    f"{code.location_of_definition(definition.function)}: "
                    f"{other.__name__} needs an operation {name} with the same "
                    "decorator and weight, so that both backends get the same load"
                )
    if workload_roles(chain) != workload_roles(service):
        raise WorkloadError(
            f"{code.location_of_definition(service)}: {service.__name__} needs the "
            f"same roles as {chain.__name__}, so that both backends get the same load"
        )
    if overrides_hook(chain, "read_back") and not overrides_hook(service, "read_back"):
        raise WorkloadError(
            f"{code.location_of_definition(chain.read_back)}: {service.__name__} needs "
            "a read_back too, so that both backends are audited alike"
        )


def _build_workload_profile(
    classes: Sequence[type[Workload[Any, Any]]], source: WorkloadSource
) -> WorkloadProfile:
    operations = workload_operations(classes[0])
    writes = tuple(
        name for name, op in operations.items() if op.kind == WRITE_OPERATION_KIND
    )
    reads = tuple(
        name for name, op in operations.items() if op.kind == READ_OPERATION_KIND
    )
    counted = writes or reads
    default_noun = counted[0].replace("_", " ") if len(counted) == 1 else ""
    noun = next((cls.noun for cls in classes if cls.noun), default_noun)
    noun = noun or (WRITE_OPERATION_KIND if writes else READ_OPERATION_KIND)
    can_audit = any(
        issubclass(cls, ChainWorkload) or overrides_hook(cls, "read_back")
        for cls in classes
    )
    return WorkloadProfile(
        name=source.path.stem,
        operations=tuple(
            OperationProfile(name, op.kind, op.weight, role=op.role)
            for name, op in operations.items()
        ),
        counted=counted,
        audited=tuple(n for n in writes if can_audit and operations[n].is_audited),
        main_read=max(reads, key=lambda name: operations[name].weight, default=""),
        noun=noun,
        plural=_pluralize(noun),
        file=str(source.path),
        roles=workload_roles(classes[0]),
    )


def _pluralize(noun: str) -> str:
    if noun.endswith(("s", "x", "z", "ch", "sh")):
        return noun + "es"
    if noun.endswith("y") and noun[-2:-1] not in "aeiou":
        return noun[:-1] + "ies"
    return noun + "s"
