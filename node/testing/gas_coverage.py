"""Gas and coverage reports: `--chandlery-gas` and `--chandlery-coverage`.

A `GasCoverageRecorder` collects the gas per function and the executed lines from dev
chain traces, as plain data. Under pytest-xdist, each worker records its own chains and
the controller merges the results. Coverage is reported as text and as an lcov
tracefile.

Source of the lcov format: geninfo(1), "FILES".
"""

import re
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property
from itertools import groupby
from pathlib import Path, PurePath
from typing import Any, NamedTuple, Protocol

import pytest

from chandlery.common.documents import UnreadableInputError, read_text
from chandlery.node.devchain.node import DevNode
from chandlery.node.devchain.output import CapturedTrace
from chandlery.node.devchain.sources.interfaces import AbiDecoder, parse_address
from chandlery.node.devchain.sources.project import Sources
from chandlery.node.devchain.sources.source_map import SourceMap, find_source
from chandlery.node.execution.executor import StateView, UnknownState
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address

FUNCTION_PATTERN = re.compile(
    r"^\s*(?:function\s+(\w+)|def\s+(\w+)|(constructor|receive|fallback)\b)"
)


class Branch(NamedTuple):
    """One outcome of a condition in a contract, for branch coverage.

    Each `if`, loop or check has two outcomes. `is_jump` is True for the outcome in
    which the EVM takes the conditional jump.
    """

    path: str
    line: int
    column: int
    is_jump: bool


class CoveredFunction(NamedTuple):
    """A contract function in the coverage report. `calls` is the hit count of the
    function's most executed line.
    """

    line: int
    name: str
    calls: int


def all_branches(sources: Sources) -> dict[Branch, int]:
    """Return every branch of the known contracts, with a count of zero."""
    return {
        Branch(known.file_at(at).path, known.line_numbers_by_pc[at], column, is_jump): 0
        for whole in sources.source_maps
        for known in (whole, whole.creation_source_map)
        if known
        for at, (column, _) in known.branches_by_pc.items()
        for is_jump in (False, True)
    }


def branches_taken(known: SourceMap, counters: Set[int]) -> Counter[Branch]:
    """Return the branches that one call took, given its executed program counters."""
    branch_counts: Counter[Branch] = Counter()
    for pc in counters & known.branches_by_pc.keys():
        column, target = known.branches_by_pc[pc]
        for is_jump, to in ((False, pc + 1), (True, target)):
            path = known.file_at(pc).path
            branch_counts[
                Branch(path, known.line_numbers_by_pc[pc], column, is_jump)
            ] += to in counters
    return branch_counts


def covered_functions(path: str, lines: Mapping[int, int]) -> Iterator[CoveredFunction]:
    """Yield the functions of a file that have code, given its hit counts by line."""
    source_path = find_source(path, Path("x"))
    try:
        text = read_text(source_path).splitlines() if source_path else []
    except UnreadableInputError:
        return
    heads = [
        (at, match)
        for at, line in enumerate(text, 1)
        if (match := FUNCTION_PATTERN.match(line))
    ]
    ends = [at for at, _ in heads[1:]] + [len(text) + 1]
    for (start, match), end in zip(heads, ends, strict=False):
        counts = [count for line, count in lines.items() if start <= line < end]
        if counts:
            name = next(name for name in match.groups() if name)
            yield CoveredFunction(start, name, max(counts))


DEPLOYMENT_LABEL = "(deployment)"
CALL_OPCODES = ("CALL", "CALLCODE", "DELEGATECALL", "STATICCALL", "CREATE", "CREATE2")
"""The opcodes that start a subcall."""
CALL_NOT_STARTED_ERRORS = (
    *("insufficient balance for transfer", "max call depth exceeded"),
    *("nonce uint64 overflow", "contract address collision"),
)
DELEGATION_PREFIX = bytes.fromhex("ef0100")

GasRowKey = tuple[str, str, str]
"""A gas table row: the contract, the function, and "transaction" or "call"."""
SourceLineKey = tuple[str, int]
"""A source line: its path and its line number."""


class GasCoverageRecorder:
    """Collects gas and coverage data from the dev chains passed to `attach`."""

    def __init__(self, sources: Sources, with_lines: bool) -> None:
        self._sources = sources
        self._records_line_coverage = with_lines
        self._abi_decoders: dict[int, AbiDecoder] = {}
        self._statement_lines_cache: dict[int, dict[int, SourceLineKey]] = {}
        self.gas: dict[GasRowKey, Counter[int]] = {}
        """A histogram of gas usage for each contract function. Each histogram maps an
        amount of gas to a number of calls.
        """
        self.lines: Counter[SourceLineKey] = Counter()
        """The number of calls that executed each line."""
        self.branches: Counter[Branch] = Counter()
        """The number of calls that took each branch."""
        self.known_lines: set[SourceLineKey] = set()
        """The executable source lines that pytest-xdist workers reported."""
        self.untraced_count = 0
        """The number of transactions and calls for which no opcode trace was available.
        """

    def attach(self, node: DevNode) -> None:
        """Record every transaction and call on this chain from now on."""

        def record_trace(traced: CapturedTrace) -> None:
            try:
                view = node.chain.view(traced.digest)
            except UnknownState:
                self.untraced_count += 1
                return
            self.add(traced, view)

        node.report.explainer.subscribe_to_traces(
            record_trace, self._records_line_coverage
        )

    def add(self, traced: CapturedTrace, view: StateView) -> None:
        """Record the gas and coverage of one trace."""
        maps = _SourceMapLookup(self._sources, view)
        if traced.is_transaction:
            self._record_call_gas(traced.calls, maps, "transaction")
        if not self._records_line_coverage:
            return
        if traced.steps is None:
            self.untraced_count += 1
            return
        for call, counters in executed_program_counters(
            traced.calls, traced.steps, maps.has_executed_opcodes
        ):
            source_map = maps.source_map_for(call)
            if source_map is not None:
                statements = self._statement_lines(source_map)
                self.lines.update(
                    {statements[at] for at in counters & statements.keys()}
                )
                self.branches.update(branches_taken(source_map, counters))

    def _record_call_gas(
        self, call: Mapping[str, Any], maps: "_SourceMapLookup", call_kind: str
    ) -> None:
        """Record the gas of a call and its subcalls, except for those that failed."""
        waiting = [(call, call_kind)]
        while waiting:
            call, call_kind = waiting.pop()
            waiting += [(inner, "call") for inner in call.get("calls", ())]
            name = "" if call.get("error") else maps.contract_name(call)
            if name:
                row = (
                    name,
                    self._function_name(maps.source_map_for(call), call),
                    call_kind,
                )
                used = int(call["gasUsed"], 16)
                self.gas.setdefault(row, Counter())[used] += 1

    def _function_name(
        self, source_map: SourceMap | None, call: Mapping[str, Any]
    ) -> str:
        if call["type"].startswith("CREATE"):
            return DEPLOYMENT_LABEL
        if source_map is None:
            return str(call["input"][:10])
        interface = self._abi_decoders.get(id(source_map))
        if interface is None:
            interface = self._abi_decoders[id(source_map)] = AbiDecoder(source_map.abi)
        data = bytes.fromhex(call["input"][2:10])
        abi_entry = interface.functions.get(data)
        return abi_entry.signature if abi_entry else "(default)"

    def _statement_lines(self, source_map: SourceMap) -> Mapping[int, SourceLineKey]:
        statements = self._statement_lines_cache.get(id(source_map))
        if statements is None:
            statements = self._statement_lines_cache[id(source_map)] = (
                source_map.statement_locations_by_pc()
            )
        return statements

    def all_branches(self) -> dict[Branch, int]:
        """Return the count of every branch, including those never taken."""
        declared = all_branches(self._sources) if self._records_line_coverage else {}
        return declared | dict(self.branches)

    # -- merging results across processes

    def data(self) -> dict[str, Any]:
        """Return the recorded data as plain lists and numbers, for `merge`."""
        return {
            "gas": [[*row, list(used.items())] for row, used in self.gas.items()],
            "lines": [[*line, count] for line, count in self.lines.items()],
            "known": sorted(
                set(self._sources.statement_locations())
                if self._records_line_coverage
                else ()
            ),
            "branches": [[*at, count] for at, count in self.all_branches().items()],
            "missed": self.untraced_count,
        }

    def merge(self, data: Mapping[str, Any]) -> None:
        """Add the result of another process's `data`."""
        for contract, function, call_kind, used in data["gas"]:
            row = (contract, function, call_kind)
            self.gas.setdefault(row, Counter()).update(dict(used))
        for path, line, count in data["lines"]:
            self.lines[path, line] += count
        for *branch, count in data["branches"]:
            self.branches[Branch(*branch)] += count
        self.known_lines.update((path, line) for path, line in data["known"])
        self.untraced_count += data["missed"]


class _SourceMapLookup:
    """Looks up the source maps of the contracts in a trace."""

    def __init__(self, sources: Sources, view: StateView) -> None:
        self._sources = sources
        self._state_view = view
        self._code_by_address: dict[str, bytes] = {}

    def contract_name(self, call: Mapping[str, Any]) -> str:
        """Return the called contract's name, or "" if its source is unknown.

        If no sources were loaded at all, the name is derived from the hash of the
        contract's code.
        """
        source_map = self.source_map_for(call)
        if source_map is None and call["type"].startswith("CREATE"):
            source_map = self._sources.source_map_for(
                bytes.fromhex(call.get("output", "0x")[2:])
            )
        if source_map is not None or self._sources:
            return self._sources.display_name(source_map) if source_map else ""
        code = b"" if call["type"] == "SELFDESTRUCT" else self._code_at(call["to"])
        return f"code {keccak256(code)[:4].hex()}" if code else ""

    def source_map_for(self, call: Mapping[str, Any]) -> SourceMap | None:
        """Return the source map of the code that a call ran, if it is known."""
        if call["type"].startswith("CREATE"):
            return self._sources.creation_source_map(bytes.fromhex(call["input"][2:]))
        return self._sources.source_map_for(self._code_at(call["to"]))

    def has_executed_opcodes(self, call: Mapping[str, Any]) -> bool:
        """Return whether a call executed any instructions."""
        if call.get("error") in CALL_NOT_STARTED_ERRORS:
            return False
        if call["type"].startswith("CREATE"):
            return len(call["input"]) > len("0x")
        return bool(self._code_at(call["to"]))

    def _code_at(self, address: str) -> bytes:
        if address not in self._code_by_address:
            code = self._state_view.code(parse_address(address))
            if code.startswith(DELEGATION_PREFIX):
                code = self._state_view.code(Address(code[len(DELEGATION_PREFIX) :]))
            self._code_by_address[address] = code
        return self._code_by_address[address]


class _ActiveCallFrame:
    """A call frame while a trace is being processed. It holds the program counters
    executed so far and the number of subcalls started so far.
    """

    def __init__(self, call: Mapping[str, Any]) -> None:
        self.call = call
        self.program_counters: set[int] = set()
        self.started_subcall_count = 0

    def next_subcall(self) -> Mapping[str, Any] | None:
        """Return the subcall that the next call instruction starts, if any."""
        inner = self.call.get("calls", ())
        return (
            inner[self.started_subcall_count]
            if self.started_subcall_count < len(inner)
            else None
        )


def executed_program_counters(
    tree: Mapping[str, Any],
    steps: Sequence[Mapping[str, Any]],
    has_steps: Callable[[Mapping[str, Any]], bool],
) -> Iterator[tuple[Mapping[str, Any], set[int]]]:
    """Yield each call in a trace that ran code, with its executed program counters.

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
            finished_call = calls.pop()
            yield finished_call.call, finished_call.program_counters
        last = calls[-1]
        if last is caller and (called := last.next_subcall()) is not None:
            is_entered = depth > len(calls)
            last.started_subcall_count += is_entered or not has_steps(called)
            if is_entered:
                calls.append(_ActiveCallFrame(called))
        calls[-1].program_counters.add(step["pc"])
        caller = calls[-1] if step["op"] in CALL_OPCODES else None
    for finished_call in calls:
        yield finished_call.call, finished_call.program_counters


GAS_COLUMN_TITLES = ("", "by", "times", "min", "mean", "median", "max")
DEPENDENCY_FOLDERS = frozenset({"node_modules", "site-packages"})
FOUNDRY_LIB_FOLDER = "lib"
"""The folder in which Foundry keeps dependencies."""

LineHits = Mapping[str, Mapping[int, int]]
"""The number of calls that executed each line, by path and line number."""


def gas_report_lines(gas: Mapping[GasRowKey, Counter[int]]) -> Iterator[str]:
    """Yield the lines of the gas report, with one table per contract."""
    rows = sorted(gas)
    if not rows:
        yield "no transaction succeeded on a dev chain"
        return
    table = [
        (function, by, *_gas_statistics(gas[name, function, by]))
        for name, function, by in rows
    ]
    widths = [
        max(map(len, column)) for column in zip(GAS_COLUMN_TITLES, *table, strict=True)
    ]
    for name, group in groupby(zip(rows, table, strict=True), lambda pair: pair[0][0]):
        yield _format_row(
            (name, *GAS_COLUMN_TITLES[1:]), [max(widths[0], len(name)), *widths[1:]]
        )
        for _, row in group:
            yield _format_row(row, [max(widths[0], len(name)), *widths[1:]])
        yield ""


def _gas_statistics(used: Counter[int]) -> tuple[str, ...]:
    samples = sorted(used.elements())
    figures = (
        samples[0],
        statistics.mean(samples),
        statistics.median(samples),
        samples[-1],
    )
    return (f"{len(samples):,}", *(f"{figure:,.0f}" for figure in figures))


def _format_row(cells: Sequence[str], widths: Sequence[int]) -> str:
    """Format a table row, left-aligning the first two columns."""
    texts = [
        cell.ljust(width) for cell, width in zip(cells[:2], widths[:2], strict=True)
    ]
    numbers = [
        cell.rjust(width) for cell, width in zip(cells[2:], widths[2:], strict=True)
    ]
    return "  ".join([*texts, *numbers])


def line_hit_counts(
    sources: Sources,
    ran: Mapping[SourceLineKey, int],
    known: Iterable[SourceLineKey] = (),
) -> LineHits:
    """Return the hit count of every executable line outside dependencies.

    `known` adds the executable lines that other processes reported.
    """
    hits_by_file: dict[str, dict[int, int]] = {}
    for path, line in {*sources.statement_locations(), *known}:
        if not _is_dependency(path):
            hits_by_file.setdefault(path, {})[line] = ran.get((path, line), 0)
    return {
        path: dict(sorted(lines.items()))
        for path, lines in sorted(hits_by_file.items())
    }


def _is_dependency(path: str) -> bool:
    parts = PurePath(path).parts
    return parts[0] == FOUNDRY_LIB_FOLDER or not DEPENDENCY_FOLDERS.isdisjoint(parts)


def coverage_report_lines(hits: LineHits) -> Iterator[str]:
    """Yield the coverage table: one row per file, with the lines that never ran."""
    width = max([len(path) for path in hits] + [len("total")])
    total = missing = 0
    for path, lines in hits.items():
        left = [line for line, count in lines.items() if not count]
        total, missing = total + len(lines), missing + len(left)
        share = _format_coverage(len(lines), len(left))
        yield (
            f"{path.ljust(width)}  {share}  {_format_line_ranges(left, list(lines))}"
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
    after = {
        line: line_numbers[at + 1 : at + 2] for at, line in enumerate(line_numbers)
    }
    for line in missing:
        if spans and after[spans[-1][-1]] == [line]:
            spans[-1].append(line)
        else:
            spans.append([line])
    return ", ".join(
        str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in spans
    )


def function_branch_summary(hits: LineHits, branches: Mapping[Branch, int]) -> str:
    """Return the summary line of function and branch coverage."""
    functions = [each for path in hits for each in covered_functions(path, hits[path])]
    branch_counts = [count for at, count in branches.items() if at.path in hits]
    called_count = sum(1 for each in functions if each.calls)
    taken_count = sum(1 for count in branch_counts if count)
    return (
        f"functions {called_count} of {len(functions)}, branches {taken_count} of "
        f"{len(branch_counts)}"
    )


def lcov(hits: LineHits, branches: Mapping[Branch, int] | None = None) -> str:
    """Return the coverage data as an lcov tracefile."""
    parts = (_lcov_record(path, hits[path], branches or {}) for path in hits)
    return "".join(f"{line}\n" for part in parts for line in part)


def _lcov_record(
    path: str, lines: Mapping[int, int], branches: Mapping[Branch, int]
) -> Iterable[str]:
    yield "TN:"
    yield f"SF:{path}"
    functions = list(covered_functions(path, lines))
    for line, name, _ in functions:
        yield f"FN:{line},{name}"
    for _, name, calls in functions:
        yield f"FNDA:{calls},{name}"
    if functions:
        yield f"FNF:{len(functions)}"
        yield f"FNH:{sum(1 for each in functions if each.calls)}"
    file_branches = sorted(
        (at, count) for at, count in branches.items() if at.path == path
    )
    for branch, count in file_branches:
        count_text = count if lines.get(branch.line) else "-"
        yield f"BRDA:{branch.line},{branch.column},{int(branch.is_jump)},{count_text}"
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

    def __init__(self, config: pytest.Config, sources: Sources) -> None:
        self._config = config
        self._sources = sources
        self._shows_gas_report = config.getoption("chandlery_gas")
        self._shows_coverage_report = config.getoption("chandlery_coverage")

    @cached_property
    def _recorder(self) -> GasCoverageRecorder:
        return GasCoverageRecorder(
            self._sources, with_lines=self._shows_coverage_report
        )

    def attach(self, node: DevNode) -> None:
        """Record the transactions and calls on a chain."""
        self._recorder.attach(node)

    def pytest_sessionfinish(self) -> None:
        """In a pytest-xdist worker, pass the recorded data to the controller."""
        output = getattr(self._config, "workeroutput", None)
        if output is not None:
            output[XDIST_WORKER_OUTPUT_KEY] = self._recorder.data()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: _XdistWorker) -> None:
        """Merge the data of a finished pytest-xdist worker, unless it crashed."""
        data = getattr(node, "workeroutput", {}).get(XDIST_WORKER_OUTPUT_KEY)
        if data:
            self._recorder.merge(data)

    def pytest_terminal_summary(
        self, terminalreporter: "pytest.TerminalReporter"
    ) -> None:
        """Print the reports and write the lcov file."""
        if self._config.option.collectonly:
            return
        write_line, recorder = terminalreporter.write_line, self._recorder
        if self._shows_gas_report:
            terminalreporter.section("gas used on dev chains")
            for line in gas_report_lines(recorder.gas):
                write_line(line)
        is_known = bool(self._sources) or bool(recorder.known_lines)
        if self._shows_coverage_report and is_known:
            terminalreporter.section("lines run on dev chains")
            hits = line_hit_counts(self._sources, recorder.lines, recorder.known_lines)
            for line in coverage_report_lines(hits):
                write_line(line)
            path = Path(self._config.getoption("chandlery_lcov"))
            branches = recorder.all_branches()
            write_line(function_branch_summary(hits, branches))
            path.write_text(lcov(hits, branches))
            write_line(f"written to {path}")
        if not is_known:
            write_line(NO_SOURCES_MESSAGE)
        if recorder.untraced_count:
            write_line(
                f"{recorder.untraced_count} transactions or calls were too long to "
                "trace for coverage"
            )
