"""Gas and coverage reports: `--chandlery-gas` and `--chandlery-coverage`.

A `GasCoverageRecorder` collects the gas per function and the executed lines from dev
chain traces, as plain data. Under pytest-xdist, each worker records its own chains and
the controller merges the results. Coverage is reported as text and as an lcov
tracefile.

Traces are recorded by bytecode, and matched with contracts only after the last test.
The results therefore do not depend on which test first names a contract.

Source of the lcov format: geninfo(1), "FILES".
"""

import os
import re
import statistics
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from functools import cache, cached_property, partial
from itertools import groupby
from pathlib import Path, PurePath
from typing import Any, NamedTuple, Protocol

import pytest

from chandlery.common.commands import format_table_lines
from chandlery.common.documents import UnreadableInputError, read_text
from chandlery.common.durable_files import write_durably
from chandlery.contract_testing.devchain.node import DevNode
from chandlery.contract_testing.devchain.output import CapturedTrace
from chandlery.contract_testing.sources.folders import project_root
from chandlery.contract_testing.sources.interfaces import AbiDecoder, parse_address
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import (
    CompiledContract,
    SourceMap,
    find_source,
)
from chandlery.contract_testing.testing.coverage_sources import (
    DEPENDENCY_FOLDERS,
    own_source_file,
)
from chandlery.node.execution.executor import StateView, UnknownState
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address

FUNCTION_HEADER_PATTERN = re.compile(
    r"^\s*(?:function\s+(\w+)|def\s+(\w+)|(constructor|receive|fallback)\b)"
)


class Branch(NamedTuple):
    """One outcome of a condition in a contract, for branch coverage.

    Each `if`, loop or check has two outcomes. `is_jump_taken` is True for the outcome
    in which the EVM takes the conditional jump.
    """

    path: str
    line: int
    column: int
    is_jump_taken: bool


class FunctionCoverage(NamedTuple):
    """A contract function in the coverage report. `call_count` is the hit count of the
    function's most executed line.
    """

    line: int
    name: str
    call_count: int


def zeroed_branch_counts(sources: ContractRegistry) -> dict[Branch, int]:
    """Return every branch of the known contracts, with a count of zero."""
    return {
        Branch(
            src_map.source_file_at_pc(pc).path,
            src_map.line_numbers_by_pc[pc],
            column,
            is_jump,
        ): 0
        for runtime_map in sources.source_maps
        for src_map in (runtime_map, runtime_map.creation_source_map)
        if src_map
        for pc, (column, _) in src_map.branches_by_pc.items()
        for is_jump in (False, True)
    }


def branches_taken(
    known: SourceMap, counters: Set[int], taken_jumps: Set[int] | None = None
) -> Counter[Branch]:
    """Return the branches that one call took, given its executed program counters.

    `taken_jumps` are the JUMPI instructions that jumped. Without them, a jump counts
    whenever its target ran, although the body of an `if` can also lead there.
    """
    branch_counts: Counter[Branch] = Counter()
    for pc in counters & known.branches_by_pc.keys():
        column, target = known.branches_by_pc[pc]
        has_jumped = target in counters if taken_jumps is None else pc in taken_jumps
        for is_jump, is_taken in ((False, pc + 1 in counters), (True, has_jumped)):
            path = known.source_file_at_pc(pc).path
            branch_counts[
                Branch(path, known.line_numbers_by_pc[pc], column, is_jump)
            ] += is_taken
    return branch_counts


def covered_functions(
    path: str, lines: Mapping[int, int], root: Path = Path()
) -> Iterator[FunctionCoverage]:
    """Yield the functions of a file that have code, given its hit counts by line."""
    source_path = find_source(path, root / "x")
    try:
        text = read_text(source_path).splitlines() if source_path else []
    except UnreadableInputError:
        return
    headers = [
        (number, match)
        for number, line in enumerate(text, 1)
        if (match := FUNCTION_HEADER_PATTERN.match(line))
    ]
    ends = [number for number, _ in headers[1:]] + [len(text) + 1]
    for (start, match), end in zip(headers, ends, strict=False):
        counts = [count for line, count in lines.items() if start <= line < end]
        if counts:
            name = next(name for name in match.groups() if name)
            yield FunctionCoverage(start, name, max(counts))


DEPLOYMENT_LABEL = "(deployment)"
CALL_OPCODES = ("CALL", "CALLCODE", "DELEGATECALL", "STATICCALL", "CREATE", "CREATE2")
"""The opcodes that start a subcall."""
ERRORS_BEFORE_CALL_STARTS = (
    "insufficient balance for transfer",
    "max call depth exceeded",
    "nonce uint64 overflow",
    "contract address collision",
)
EIP7702_DELEGATION_PREFIX = bytes.fromhex("ef0100")

GasReportRowKey = tuple[str, str, str]
"""A gas table row: the contract, the function, and "transaction" or "call"."""
SourceLineKey = tuple[str, int]
"""A source line: its path and its line number."""
_PathCounts = Counter[tuple[bytes, frozenset[int]]]
"""Counts calls by their program counters, packed as an array, and their taken jumps."""


class _ExecutedCode(NamedTuple):
    """The code that a call ran. Only a deployment has creation code."""

    creation: bytes
    runtime: bytes

    def is_from(self, contract: CompiledContract) -> bool:
        if self.creation and contract.matches_creation_code(self.creation):
            return True
        return contract.matches_runtime_code(self.runtime)

    def source_map(self, sources: ContractRegistry) -> SourceMap | None:
        if self.creation:
            return sources.creation_source_map(self.creation)
        return sources.source_map_for_code(self.runtime)


class GasCoverageRecorder:
    """Collects gas and coverage data from the dev chains passed to
    `attach_to_dev_node`. The results are complete after `finish`.
    """

    def __init__(self, sources: ContractRegistry, with_lines: bool) -> None:
        self._contract_registry = sources
        self._records_line_coverage = with_lines
        self._gas_by_code: dict[_ExecutedCode, Counter[tuple[str, str, int]]] = (
            defaultdict(Counter)
        )
        """Counts the calls by selector, kind of call and gas."""
        self._paths_by_code: dict[_ExecutedCode, _PathCounts] = defaultdict(Counter)
        self.covered_roots: set[str] = set()
        """The folders of the projects that have lines in the results."""
        self.gas_histograms_by_function: dict[GasReportRowKey, Counter[int]] = {}
        """A histogram of gas usage for each contract function. Each histogram maps an
        amount of gas to a number of calls.
        """
        self.line_hit_counts: Counter[SourceLineKey] = Counter()
        """The number of calls that executed each own line, by absolute path."""
        self.branch_hit_counts: Counter[Branch] = Counter()
        """The number of calls that took each branch."""
        self.untraced_call_count = 0
        """The number of transactions and calls for which no opcode trace was available.
        """

    def attach_to_dev_node(self, node: DevNode) -> None:
        """Record every transaction and call on this chain from now on."""

        def record_trace(trace: CapturedTrace) -> None:
            try:
                view = node.chain.view(trace.block_hash)
            except UnknownState:
                self.untraced_call_count += 1
                return
            self.record_gas_and_coverage(trace, view)

        node.activity_logger.explainer.subscribe_to_traces(
            record_trace, self._records_line_coverage
        )

    def record_gas_and_coverage(self, traced: CapturedTrace, view: StateView) -> None:
        """Record the gas and coverage of one trace."""
        maps = _SourceMapLookup(self._contract_registry, view)
        if traced.is_transaction:
            self._record_call_gas(traced.call_trace, maps, "transaction")
        if not self._records_line_coverage:
            return
        if traced.opcode_steps is None:
            self.untraced_call_count += 1
            return
        for frame in _executed_frames(
            traced.call_trace, traced.opcode_steps, maps.did_call_execute_code
        ):
            packed_pcs = array("I", sorted(frame.program_counters)).tobytes()
            path = packed_pcs, frozenset(frame.taken_jumps)
            self._paths_by_code[maps.executed_code(frame.call_trace)][path] += 1

    def _record_call_gas(
        self, call: Mapping[str, Any], maps: _SourceMapLookup, call_kind: str
    ) -> None:
        """Record the gas of a call and its subcalls, except for those that failed."""
        stack = [(call, call_kind)]
        while stack:
            call, call_kind = stack.pop()
            stack += [(subcall, "call") for subcall in call.get("calls", ())]
            if not call.get("error") and call["type"] != "SELFDESTRUCT":
                sample = call["input"][:10], call_kind, int(call["gasUsed"], 16)
                self._gas_by_code[maps.executed_code(call)][sample] += 1

    # -- matching the recorded code with contracts

    def finish(self, project_roots: Set[Path], default_root: Path) -> None:
        """Compute the results.

        `project_roots` are the tests' projects. `default_root` stands in for the
        project of compiler output that is not in any.
        """
        registry = self._contract_registry
        self._register_unnamed_contracts(project_roots)
        for code, samples in self._gas_by_code.items():
            self._count_gas(code, samples)
        if not self._records_line_coverage:
            return
        paths_by_map_id: dict[int, _PathCounts] = defaultdict(Counter)
        for code, paths in self._paths_by_code.items():
            paths_by_map_id[id(code.source_map(registry))].update(paths)
        for contract in registry.contracts:
            root = registry.project_root_of(contract) or project_root(
                contract.artifact_path or default_root, default_root
            )
            self._count_coverage(contract, root, paths_by_map_id)

    def _register_unnamed_contracts(self, project_roots: Set[Path]) -> None:
        """Find the contracts that ran although no test named them."""
        registry = self._contract_registry
        unknown = {
            code
            for code in self._gas_by_code.keys() | self._paths_by_code.keys()
            if any(code) and code.source_map(registry) is None
        }
        if not unknown:
            return
        builds: list[tuple[Path | None, Iterable[CompiledContract]]] = [
            (registry.project_root_of(contract), contract.contracts_in_same_build)
            for contract in registry.contracts
        ]
        roots = {root for root, _ in builds if root}.union(project_roots)
        # A nested project comes before the project that contains it.
        for folder in sorted(roots, reverse=True):
            builds.append((folder, SmartContractProject(folder).prebuilt_contracts()))
        for root, contracts in builds:
            for contract in contracts:
                if any(code.is_from(contract) for code in unknown):
                    registry.add_for_tracing([contract], root)

    def _count_gas(
        self, code: _ExecutedCode, samples: Counter[tuple[str, str, int]]
    ) -> None:
        registry = self._contract_registry
        source_map = code.source_map(registry) or registry.source_map_for_code(
            code.runtime
        )
        if source_map is not None:
            name = registry.display_name(source_map)
        elif code.runtime and not registry:
            name = f"code {keccak256(code.runtime)[:4].hex()}"
        else:
            return
        functions = AbiDecoder(source_map.abi if source_map else ()).functions
        for (selector, call_kind, gas), count in samples.items():
            if code.creation:
                function = DEPLOYMENT_LABEL
            elif entry := functions.get(bytes.fromhex(selector[2:])):
                function = entry.signature
            else:
                function = "(default)" if source_map else selector
            row = name, function, call_kind
            self.gas_histograms_by_function.setdefault(row, Counter())[gas] += count

    def _count_coverage(
        self,
        contract: CompiledContract,
        root: Path,
        paths_by_map_id: Mapping[int, _PathCounts],
    ) -> None:
        runtime_map = contract.source_map
        lines: Counter[SourceLineKey] = Counter()
        branches = Counter(zeroed_branch_counts(ContractRegistry([runtime_map])))
        for source_map in filter(None, (runtime_map, runtime_map.creation_source_map)):
            statements = source_map.statement_locations_by_pc()
            lines.update(dict.fromkeys(statements.values(), 0))
            for (packed_pcs, jumps), count in paths_by_map_id[id(source_map)].items():
                pcs = set(array("I", packed_pcs))
                lines.update({statements[pc]: count for pc in pcs & statements.keys()})
                for branch, taken in branches_taken(source_map, pcs, jumps).items():
                    branches[branch] += taken * count
        find_file = cache(partial(own_source_file, contract=contract, root=root))
        for (name, line), count in lines.items():
            if file := find_file(name):
                self.line_hit_counts[str(file), line] += count
                self.covered_roots.add(str(root))
        for branch, count in branches.items():
            if file := find_file(branch.path):
                self.branch_hit_counts[branch._replace(path=str(file))] += count

    def all_branch_counts(self) -> dict[Branch, int]:
        """Return the count of every branch, including those never taken."""
        return dict(self.branch_hit_counts)

    # -- merging results across processes

    def export_worker_data(self) -> dict[str, Any]:
        """Return the data as plain lists and numbers, for `merge_worker_data`."""
        return {
            "gas": [
                [*row, list(counts.items())]
                for row, counts in self.gas_histograms_by_function.items()
            ],
            "lines": [[*line, count] for line, count in self.line_hit_counts.items()],
            "roots": sorted(self.covered_roots),
            "branches": [[*b, count] for b, count in self.all_branch_counts().items()],
            "missed": self.untraced_call_count,
        }

    def merge_worker_data(self, data: Mapping[str, Any]) -> None:
        """Add the result of another process's `export_worker_data`."""
        for contract, function, call_kind, histogram in data["gas"]:
            row = (contract, function, call_kind)
            self.gas_histograms_by_function.setdefault(row, Counter()).update(
                dict(histogram)
            )
        for path, line, count in data["lines"]:
            self.line_hit_counts[path, line] += count
        for *branch, count in data["branches"]:
            self.branch_hit_counts[Branch(*branch)] += count
        self.covered_roots.update(data["roots"])
        self.untraced_call_count += data["missed"]


class _SourceMapLookup:
    """Looks up the code of the calls in a trace."""

    def __init__(self, sources: ContractRegistry, view: StateView) -> None:
        self._contract_registry = sources
        self._state_view = view
        self._code_by_address: dict[str, bytes] = {}

    def executed_code(self, call: Mapping[str, Any]) -> _ExecutedCode:
        """Return the code that a call ran.

        A known contract's constructor arguments and immutables are left out, so that
        all its deployments share one record.
        """
        if call["type"].startswith("CREATE"):
            output = bytes.fromhex(call.get("output", "0x")[2:])
            code = _ExecutedCode(bytes.fromhex(call["input"][2:]), output)
        else:
            code = _ExecutedCode(b"", self._code_at(call["to"]))
        source_map = code.source_map(self._contract_registry)
        if source_map is None:
            return code
        if code.creation:
            return _ExecutedCode(source_map.bytecode, b"")
        return _ExecutedCode(b"", source_map.bytecode)

    def did_call_execute_code(self, call: Mapping[str, Any]) -> bool:
        """Return whether a call executed any instructions."""
        if call.get("error") in ERRORS_BEFORE_CALL_STARTS:
            return False
        if call["type"].startswith("CREATE"):
            return len(call["input"]) > len("0x")
        return bool(self._code_at(call["to"]))

    def _code_at(self, address: str) -> bytes:
        if address not in self._code_by_address:
            code = self._state_view.code(parse_address(address))
            if code.startswith(EIP7702_DELEGATION_PREFIX):
                code = self._state_view.code(
                    Address(code[len(EIP7702_DELEGATION_PREFIX) :])
                )
            self._code_by_address[address] = code
        return self._code_by_address[address]


class _ActiveCallFrame:
    """A call frame while a trace is being processed. It holds the program counters
    executed so far and the number of subcalls started so far.
    """

    def __init__(self, call: Mapping[str, Any]) -> None:
        self.call_trace = call
        self.program_counters: set[int] = set()
        self.taken_jumps: set[int] = set()
        self.started_subcall_count = 0
        self._pending_jump: int | None = None

    def record_step(self, pc: int, opcode: str) -> None:
        """Record an instruction, and whether a conditional jump has led to it."""
        self.program_counters.add(pc)
        if self._pending_jump is not None and pc != self._pending_jump + 1:
            self.taken_jumps.add(self._pending_jump)
        self._pending_jump = pc if opcode == "JUMPI" else None

    def next_subcall(self) -> Mapping[str, Any] | None:
        """Return the subcall that the next call instruction starts, if any."""
        subcalls = self.call_trace.get("calls", ())
        return (
            subcalls[self.started_subcall_count]
            if self.started_subcall_count < len(subcalls)
            else None
        )


def executed_program_counters(
    tree: Mapping[str, Any],
    steps: Sequence[Mapping[str, Any]],
    has_steps: Callable[[Mapping[str, Any]], bool],
) -> Iterator[tuple[Mapping[str, Any], set[int]]]:
    """Yield each call in a trace that ran code, with its executed program counters."""
    for frame in _executed_frames(tree, steps, has_steps):
        yield frame.call_trace, frame.program_counters


def _executed_frames(
    tree: Mapping[str, Any],
    steps: Sequence[Mapping[str, Any]],
    has_steps: Callable[[Mapping[str, Any]], bool],
) -> Iterator[_ActiveCallFrame]:
    """Yield the frame of each call in a trace that ran code, once it has ended.

    `tree` is the call tree, and `steps` is the opcode trace. The opcode trace does not
    identify calls; it reports only their depth. So each call instruction is matched
    with the next subcall in `tree`, even if that subcall ran no code.

    One case needs care: py-evm's call tree omits calls that could not start. The
    instruction for such a call enters no new frame. It must not be matched with a
    subcall that did run code.
    """
    calls = [_ActiveCallFrame(tree)]
    caller: _ActiveCallFrame | None = None
    """The frame that executed a call or create opcode in the previous step, if any."""
    for step in steps:
        depth = step["depth"]
        while len(calls) > depth:
            yield calls.pop()
        last = calls[-1]
        if last is caller and (subcall := last.next_subcall()) is not None:
            is_entered = depth > len(calls)
            last.started_subcall_count += is_entered or not has_steps(subcall)
            if is_entered:
                calls.append(_ActiveCallFrame(subcall))
        calls[-1].record_step(step["pc"], step["op"])
        caller = calls[-1] if step["op"] in CALL_OPCODES else None
    yield from calls


GAS_COLUMN_TITLES = ("", "by", "times", "min", "mean", "median", "max")
FOUNDRY_LIB_FOLDER = "lib"
"""The folder in which Foundry keeps dependencies."""

LineHits = Mapping[str, Mapping[int, int]]
"""The number of calls that executed each line, by path and line number."""


def gas_report_lines(gas: Mapping[GasReportRowKey, Counter[int]]) -> Iterator[str]:
    """Yield the lines of the gas report, with one table per contract."""
    rows = sorted(gas)
    if not rows:
        yield "no transaction succeeded on a dev chain"
        return
    table: list[Sequence[str]] = []
    for name, keys in groupby(rows, lambda key: key[0]):
        table.append((name, *GAS_COLUMN_TITLES[1:]))
        table += [(*key[1:], *_gas_statistics(gas[key])) for key in keys]
        table.append([""] * len(GAS_COLUMN_TITLES))
    yield from format_table_lines(table, text_columns=2)


def _gas_statistics(histogram: Counter[int]) -> tuple[str, ...]:
    samples = sorted(histogram.elements())
    stats = (
        samples[0],
        statistics.mean(samples),
        statistics.median(samples),
        samples[-1],
    )
    return (f"{len(samples):,}", *(f"{stat:,.0f}" for stat in stats))


def line_hit_counts(
    sources: ContractRegistry,
    ran: Mapping[SourceLineKey, int],
    known: Iterable[SourceLineKey] = (),
) -> LineHits:
    """Return the hit counts of the executable lines of `sources` and the lines `known`.

    A file of `sources` is left out if its name shows that it is a dependency.
    """
    own_lines = {
        (path, line)
        for path, line in sources.statement_locations()
        if not _is_dependency_path(path)
    }
    hits_by_file: dict[str, dict[int, int]] = {}
    for path, line in sorted(own_lines.union(known)):
        hits_by_file.setdefault(path, {})[line] = ran.get((path, line), 0)
    return hits_by_file


def _is_dependency_path(path: str) -> bool:
    parts = PurePath(path).parts
    return parts[0] == FOUNDRY_LIB_FOLDER or not DEPENDENCY_FOLDERS.isdisjoint(parts)


def coverage_report_lines(hits: LineHits) -> Iterator[str]:
    """Yield the coverage table: one row per file, with the lines that never ran."""
    width = max([len(path) for path in hits] + [len("total")])
    total = missing = 0
    for path, lines in hits.items():
        missed = [line for line, count in lines.items() if not count]
        total = total + len(lines)
        missing = missing + len(missed)
        share = _format_coverage(len(lines), len(missed))
        yield (
            f"{path.ljust(width)}  {share}  {_format_line_ranges(missed, list(lines))}"
        ).rstrip()
    yield f"{'total'.ljust(width)}  {_format_coverage(total, missing)}"


def _format_coverage(total: int, missing: int) -> str:
    """Format a coverage ratio, rounded down so that 100% means every line ran."""
    percent = 100 * (total - missing) // total if total else 100
    return f"{total - missing:>5} of {total:<5} {percent:>3}%"


def _format_line_ranges(missing: Sequence[int], line_numbers: Sequence[int]) -> str:
    """Format the numbers of unexecuted lines as ranges, such as "3-7, 12".

    Lines without code do not interrupt a range.
    """
    spans: list[list[int]] = []
    next_lines = {
        line: line_numbers[i + 1 : i + 2] for i, line in enumerate(line_numbers)
    }
    for line in missing:
        if spans and next_lines[spans[-1][-1]] == [line]:
            spans[-1].append(line)
        else:
            spans.append([line])
    return ", ".join(
        str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in spans
    )


def format_function_and_branch_totals(
    hits: LineHits, branches: Mapping[Branch, int], root: Path = Path()
) -> str:
    """Return the summary line of function and branch coverage."""
    functions = [
        fn for path in hits for fn in covered_functions(path, hits[path], root)
    ]
    branch_counts = [count for b, count in branches.items() if b.path in hits]
    called_count = sum(1 for fn in functions if fn.call_count)
    taken_count = sum(1 for count in branch_counts if count)
    return (
        f"functions {called_count} of {len(functions)}, branches {taken_count} of "
        f"{len(branch_counts)}"
    )


def lcov(
    hits: LineHits, branches: Mapping[Branch, int] | None = None, root: Path = Path()
) -> str:
    """Return the coverage data as an lcov tracefile. Paths are relative to `root`."""
    records = (_lcov_record(path, hits[path], branches or {}, root) for path in hits)
    return "".join(f"{line}\n" for record in records for line in record)


def _lcov_record(
    path: str, lines: Mapping[int, int], branches: Mapping[Branch, int], root: Path
) -> Iterable[str]:
    yield "TN:"
    yield f"SF:{path}"
    functions = list(covered_functions(path, lines, root))
    for line, name, _ in functions:
        yield f"FN:{line},{name}"
    for _, name, calls in functions:
        yield f"FNDA:{calls},{name}"
    if functions:
        yield f"FNF:{len(functions)}"
        yield f"FNH:{sum(1 for fn in functions if fn.call_count)}"
    file_branches = sorted(
        (b, count) for b, count in branches.items() if b.path == path
    )
    for branch, count in file_branches:
        count_text = count if lines.get(branch.line) else "-"
        branch_number = int(branch.is_jump_taken)
        yield f"BRDA:{branch.line},{branch.column},{branch_number},{count_text}"
    if file_branches:
        yield f"BRF:{len(file_branches)}"
        yield f"BRH:{sum(1 for _, count in file_branches if count)}"
    for line, count in lines.items():
        yield f"DA:{line},{count}"
    yield f"LF:{len(lines)}"
    yield f"LH:{sum(1 for count in lines.values() if count)}"
    yield "end_of_record"


XDIST_WORKER_OUTPUT_KEY = "chandlery_measured"
NO_SOURCES_MESSAGE = (
    "no contract sources are known: deploy contracts by name, or set devchain_sources "
    "= artifacts (the compiler's output) in the ini file"
)


class _XdistWorker(Protocol):
    """A finished pytest-xdist worker."""

    workeroutput: dict[str, Any]


class GasCoveragePlugin:
    """A pytest plugin that records gas and coverage, and reports them at the end."""

    def __init__(self, config: pytest.Config, sources: ContractRegistry) -> None:
        self._config = config
        self._contract_registry = sources
        self._shows_gas_report = config.getoption("chandlery_gas")
        self._shows_coverage_report = config.getoption("chandlery_coverage")
        self.project_roots: set[Path] = set()
        """The folders of the tests' projects."""

    @cached_property
    def _recorder(self) -> GasCoverageRecorder:
        return GasCoverageRecorder(
            self._contract_registry, with_lines=self._shows_coverage_report
        )

    def attach_to_dev_node(self, node: DevNode) -> None:
        """Record the transactions and calls on a chain."""
        self._recorder.attach_to_dev_node(node)

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """Compute the results. A pytest-xdist worker passes them to the controller."""
        self._recorder.finish(self.project_roots, self._config.rootpath)
        output = getattr(self._config, "workeroutput", None)
        if output is not None:
            output[XDIST_WORKER_OUTPUT_KEY] = self._recorder.export_worker_data()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: _XdistWorker) -> None:
        """Merge the data of a finished pytest-xdist worker, unless it crashed."""
        data = getattr(node, "workeroutput", {}).get(XDIST_WORKER_OUTPUT_KEY)
        if data:
            self._recorder.merge_worker_data(data)

    def pytest_terminal_summary(
        self, terminalreporter: pytest.TerminalReporter
    ) -> None:
        """Print the reports and write the lcov file."""
        if self._config.option.collectonly:
            return
        write_line = terminalreporter.write_line
        recorder = self._recorder
        if self._shows_gas_report:
            terminalreporter.section("gas used on dev chains")
            for line in gas_report_lines(recorder.gas_histograms_by_function):
                write_line(line)
        has_sources = bool(self._contract_registry or recorder.line_hit_counts)
        if self._shows_coverage_report and has_sources:
            terminalreporter.section("lines run on dev chains")
            self._report_coverage(write_line)
        if not has_sources:
            write_line(NO_SOURCES_MESSAGE)
        if recorder.untraced_call_count:
            write_line(
                f"{recorder.untraced_call_count} transactions or calls were too long "
                "to trace for coverage"
            )

    def _report_coverage(self, write_line: Callable[[str], None]) -> None:
        """Report with paths relative to the folder that has all covered projects."""
        recorder = self._recorder
        root = Path(os.path.commonpath(list(recorder.covered_roots) or [os.curdir]))
        lines = {
            (os.path.relpath(file, root), line): count
            for (file, line), count in recorder.line_hit_counts.items()
        }
        branches = {
            branch._replace(path=os.path.relpath(branch.path, root)): count
            for branch, count in recorder.branch_hit_counts.items()
        }
        hits = line_hit_counts(ContractRegistry(), lines, known=lines)
        for text in coverage_report_lines(hits):
            write_line(text)
        write_line(format_function_and_branch_totals(hits, branches, root))
        path = Path(self._config.getoption("chandlery_lcov"))
        write_durably(path, lcov(hits, branches, root))
        write_line(f"written to {path}")
