"""Gas and coverage reports: `--chandlery-gas` and `--chandlery-coverage`.

A `Recorder` collects the gas per function and the executed lines from dev chain traces,
as plain data. Under pytest-xdist, each worker records its own chains and the controller
merges the results. Coverage is reported as text and as an lcov tracefile.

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

from chandlery.common.documents import Unreadable, read_text
from chandlery.node.devchain.node import DevNode
from chandlery.node.devchain.output import Traced
from chandlery.node.devchain.sources.interfaces import Interface, address_of
from chandlery.node.devchain.sources.project import Sources
from chandlery.node.devchain.sources.source_map import SourceMap, find_source
from chandlery.node.execution.executor import StateView, UnknownState
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address

FUNCTION = re.compile(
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


def branches_of(sources: Sources) -> dict[Branch, int]:
    """Return every branch of the known contracts, with a count of zero."""
    return {
        Branch(known.file_at(at).path, known.lines[at], column, is_jump): 0
        for whole in sources.maps
        for known in (whole, whole.creation)
        if known
        for at, (column, _) in known.branches.items()
        for is_jump in (False, True)
    }


def taken(known: SourceMap, counters: Set[int]) -> Counter[Branch]:
    """Return the branches that one call took, given its executed program counters."""
    found: Counter[Branch] = Counter()
    for at in counters & known.branches.keys():
        column, target = known.branches[at]
        for is_jump, to in ((False, at + 1), (True, target)):
            path = known.file_at(at).path
            found[Branch(path, known.lines[at], column, is_jump)] += to in counters
    return found


def functions_of(path: str, lines: Mapping[int, int]) -> Iterator[CoveredFunction]:
    """Yield the functions of a file that have code, given its hit counts by line."""
    found = find_source(path, Path("x"))
    try:
        text = read_text(found).splitlines() if found else []
    except Unreadable:
        return
    heads = [
        (at, match)
        for at, line in enumerate(text, 1)
        if (match := FUNCTION.match(line))
    ]
    ends = [at for at, _ in heads[1:]] + [len(text) + 1]
    for (start, match), end in zip(heads, ends, strict=False):
        counts = [count for line, count in lines.items() if start <= line < end]
        if counts:
            name = next(name for name in match.groups() if name)
            yield CoveredFunction(start, name, max(counts))


CREATION = "(deployment)"
CALLS = ("CALL", "CALLCODE", "DELEGATECALL", "STATICCALL", "CREATE", "CREATE2")
"""The opcodes that start a subcall."""
NOT_BEGUN = (
    *("insufficient balance for transfer", "max call depth exceeded"),
    *("nonce uint64 overflow", "contract address collision"),
)
DELEGATION = bytes.fromhex("ef0100")

Row = tuple[str, str, str]
"""A gas table row: the contract, the function, and "transaction" or "call"."""
Line = tuple[str, int]
"""A source line: its path and its line number."""


class Recorder:
    """Collects gas and coverage data from the dev chains passed to `follow`."""

    def __init__(self, sources: Sources, with_lines: bool) -> None:
        self._sources = sources
        self._with_lines = with_lines
        self._interfaces: dict[int, Interface] = {}
        self._statements: dict[int, dict[int, Line]] = {}
        self.gas: dict[Row, Counter[int]] = {}
        """A histogram of gas usage for each contract function. Each histogram maps an
        amount of gas to a number of calls.
        """
        self.lines: Counter[Line] = Counter()
        """The number of calls that executed each line."""
        self.branches: Counter[Branch] = Counter()
        """The number of calls that took each branch."""
        self.known: set[Line] = set()
        """The executable source lines that pytest-xdist workers reported."""
        self.missed = 0
        """The number of transactions and calls for which no opcode trace was available.
        """

    def follow(self, node: DevNode) -> None:
        """Record every transaction and call on this chain from now on."""

        def note(traced: Traced) -> None:
            try:
                view = node.chain.view(traced.digest)
            except UnknownState:
                self.missed += 1
                return
            self.add(traced, view)

        node.report.explainer.follow(note, self._with_lines)

    def add(self, traced: Traced, view: StateView) -> None:
        """Record the gas and coverage of one trace."""
        maps = _Maps(self._sources, view)
        if traced.is_transaction:
            self._add_gas(traced.calls, maps, "transaction")
        if not self._with_lines:
            return
        if traced.steps is None:
            self.missed += 1
            return
        for call, counters in executed(traced.calls, traced.steps, maps.has_steps):
            known = maps.of(call)
            if known is not None:
                places = self._statements_of(known)
                self.lines.update({places[at] for at in counters & places.keys()})
                self.branches.update(taken(known, counters))

    def _add_gas(self, call: Mapping[str, Any], maps: "_Maps", by: str) -> None:
        """Record the gas of a call and its subcalls, except for those that failed."""
        waiting = [(call, by)]
        while waiting:
            call, by = waiting.pop()
            waiting += [(inner, "call") for inner in call.get("calls", ())]
            name = "" if call.get("error") else maps.name_of(call)
            if name:
                row = (name, self._function(maps.of(call), call), by)
                used = int(call["gasUsed"], 16)
                self.gas.setdefault(row, Counter())[used] += 1

    def _function(self, known: SourceMap | None, call: Mapping[str, Any]) -> str:
        if call["type"].startswith("CREATE"):
            return CREATION
        if known is None:
            return str(call["input"][:10])
        interface = self._interfaces.get(id(known))
        if interface is None:
            interface = self._interfaces[id(known)] = Interface(known.abi)
        data = bytes.fromhex(call["input"][2:10])
        found = interface.functions.get(data)
        return found.signature if found else "(default)"

    def _statements_of(self, known: SourceMap) -> Mapping[int, Line]:
        found = self._statements.get(id(known))
        if found is None:
            found = self._statements[id(known)] = known.statements()
        return found

    def all_branches(self) -> dict[Branch, int]:
        """Return the count of every branch, including those never taken."""
        known = branches_of(self._sources) if self._with_lines else {}
        return known | dict(self.branches)

    # -- merging results across processes

    def data(self) -> dict[str, Any]:
        """Return the recorded data as plain lists and numbers, for `merge`."""
        return {
            "gas": [[*row, list(used.items())] for row, used in self.gas.items()],
            "lines": [[*line, count] for line, count in self.lines.items()],
            "known": sorted(
                set(self._sources.statements()) if self._with_lines else ()
            ),
            "branches": [[*at, count] for at, count in self.all_branches().items()],
            "missed": self.missed,
        }

    def merge(self, data: Mapping[str, Any]) -> None:
        """Add the result of another process's `data`."""
        for contract, function, by, used in data["gas"]:
            row = (contract, function, by)
            self.gas.setdefault(row, Counter()).update(dict(used))
        for path, line, count in data["lines"]:
            self.lines[path, line] += count
        for *branch, count in data["branches"]:
            self.branches[Branch(*branch)] += count
        self.known.update((path, line) for path, line in data["known"])
        self.missed += data["missed"]


class _Maps:
    """Looks up the source maps of the contracts in a trace."""

    def __init__(self, sources: Sources, view: StateView) -> None:
        self._sources = sources
        self._view = view
        self._codes: dict[str, bytes] = {}

    def name_of(self, call: Mapping[str, Any]) -> str:
        """Return the called contract's name, or "" if its source is unknown.

        If no sources were loaded at all, the name is derived from the hash of the
        contract's code.
        """
        known = self.of(call)
        if known is None and call["type"].startswith("CREATE"):
            known = self._sources.of(bytes.fromhex(call.get("output", "0x")[2:]))
        if known is not None or self._sources:
            return self._sources.title_of(known) if known else ""
        code = b"" if call["type"] == "SELFDESTRUCT" else self._code(call["to"])
        return f"code {keccak256(code)[:4].hex()}" if code else ""

    def of(self, call: Mapping[str, Any]) -> SourceMap | None:
        """Return the source map of the code that a call ran, if it is known."""
        if call["type"].startswith("CREATE"):
            return self._sources.creating(bytes.fromhex(call["input"][2:]))
        return self._sources.of(self._code(call["to"]))

    def has_steps(self, call: Mapping[str, Any]) -> bool:
        """Return whether a call executed any instructions."""
        if call.get("error") in NOT_BEGUN:
            return False
        if call["type"].startswith("CREATE"):
            return len(call["input"]) > len("0x")
        return bool(self._code(call["to"]))

    def _code(self, at: str) -> bytes:
        if at not in self._codes:
            code = self._view.code(address_of(at))
            if code.startswith(DELEGATION):
                code = self._view.code(Address(code[len(DELEGATION) :]))
            self._codes[at] = code
        return self._codes[at]


class _Open:
    """A call frame while a trace is being processed. It holds the program counters
    executed so far and the number of subcalls started so far.
    """

    def __init__(self, call: Mapping[str, Any]) -> None:
        self.call = call
        self.counters: set[int] = set()
        self.begun = 0

    def next(self) -> Mapping[str, Any] | None:
        """Return the subcall that the next call instruction starts, if any."""
        inner = self.call.get("calls", ())
        return inner[self.begun] if self.begun < len(inner) else None


def executed(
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
    calls = [_Open(tree)]
    caller: _Open | None = None
    """The frame that executed a call or create opcode in the previous step, if any."""
    for step in steps:
        depth = step["depth"]
        while len(calls) > depth:
            ended = calls.pop()
            yield ended.call, ended.counters
        last = calls[-1]
        if last is caller and (called := last.next()) is not None:
            is_entered = depth > len(calls)
            last.begun += is_entered or not has_steps(called)
            if is_entered:
                calls.append(_Open(called))
        calls[-1].counters.add(step["pc"])
        caller = calls[-1] if step["op"] in CALLS else None
    for ended in calls:
        yield ended.call, ended.counters


TITLES = ("", "by", "times", "min", "mean", "median", "max")
FOREIGN = frozenset({"node_modules", "site-packages"})
LIBRARIES = "lib"
"""The folder in which Foundry keeps dependencies."""

Hits = Mapping[str, Mapping[int, int]]
"""The number of calls that executed each line, by path and line number."""


def gas_lines(gas: Mapping[Row, Counter[int]]) -> Iterator[str]:
    """Yield the lines of the gas report, with one table per contract."""
    rows = sorted(gas)
    if not rows:
        yield "no transaction succeeded on a dev chain"
        return
    table = [
        (function, by, *_figures(gas[name, function, by]))
        for name, function, by in rows
    ]
    widths = [max(map(len, column)) for column in zip(TITLES, *table, strict=True)]
    for name, group in groupby(zip(rows, table, strict=True), lambda pair: pair[0][0]):
        yield _aligned((name, *TITLES[1:]), [max(widths[0], len(name)), *widths[1:]])
        for _, row in group:
            yield _aligned(row, [max(widths[0], len(name)), *widths[1:]])
        yield ""


def _figures(used: Counter[int]) -> tuple[str, ...]:
    each = sorted(used.elements())
    figures = (each[0], statistics.mean(each), statistics.median(each), each[-1])
    return (f"{len(each):,}", *(f"{figure:,.0f}" for figure in figures))


def _aligned(cells: Sequence[str], widths: Sequence[int]) -> str:
    """Format a table row, left-aligning the first two columns."""
    texts = [
        cell.ljust(width) for cell, width in zip(cells[:2], widths[:2], strict=True)
    ]
    numbers = [
        cell.rjust(width) for cell, width in zip(cells[2:], widths[2:], strict=True)
    ]
    return "  ".join([*texts, *numbers])


def hits_of(
    sources: Sources, ran: Mapping[Line, int], known: Iterable[Line] = ()
) -> Hits:
    """Return the hit count of every executable line outside dependencies.

    `known` adds the executable lines that other processes reported.
    """
    found: dict[str, dict[int, int]] = {}
    for path, line in {*sources.statements(), *known}:
        if not _is_foreign(path):
            found.setdefault(path, {})[line] = ran.get((path, line), 0)
    return {path: dict(sorted(lines.items())) for path, lines in sorted(found.items())}


def _is_foreign(path: str) -> bool:
    parts = PurePath(path).parts
    return parts[0] == LIBRARIES or not FOREIGN.isdisjoint(parts)


def coverage_lines(hits: Hits) -> Iterator[str]:
    """Yield the coverage table: one row per file, with the lines that never ran."""
    width = max([len(path) for path in hits] + [len("total")])
    total = missing = 0
    for path, lines in hits.items():
        left = [line for line, count in lines.items() if not count]
        total, missing = total + len(lines), missing + len(left)
        share = _share(len(lines), len(left))
        yield f"{path.ljust(width)}  {share}  {_spans(left, list(lines))}".rstrip()
    yield f"{'total'.ljust(width)}  {_share(total, missing)}"


def _share(total: int, missing: int) -> str:
    """Format a coverage ratio, rounded down so that 100% means every line ran."""
    percent = 100 * (total - missing) // total if total else 100
    return f"{total - missing:>5} of {total:<5} {percent:>3}%"


def _spans(missing: Sequence[int], known: Sequence[int]) -> str:
    """Format the numbers of unexecuted lines as ranges, such as "3-7, 12".

    Lines without code do not interrupt a range.
    """
    spans: list[list[int]] = []
    after = {line: known[at + 1 : at + 2] for at, line in enumerate(known)}
    for line in missing:
        if spans and after[spans[-1][-1]] == [line]:
            spans[-1].append(line)
        else:
            spans.append([line])
    return ", ".join(
        str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in spans
    )


def structure_line(hits: Hits, branches: Mapping[Branch, int]) -> str:
    """Return the summary line of function and branch coverage."""
    functions = [each for path in hits for each in functions_of(path, hits[path])]
    own = [count for at, count in branches.items() if at.path in hits]
    ran = sum(1 for each in functions if each.calls)
    chosen = sum(1 for count in own if count)
    return f"functions {ran} of {len(functions)}, branches {chosen} of {len(own)}"


def lcov(hits: Hits, branches: Mapping[Branch, int] | None = None) -> str:
    """Return the coverage data as an lcov tracefile."""
    parts = (_record(path, hits[path], branches or {}) for path in hits)
    return "".join(f"{line}\n" for part in parts for line in part)


def _record(
    path: str, lines: Mapping[int, int], branches: Mapping[Branch, int]
) -> Iterable[str]:
    yield "TN:"
    yield f"SF:{path}"
    functions = list(functions_of(path, lines))
    for line, name, _ in functions:
        yield f"FN:{line},{name}"
    for _, name, calls in functions:
        yield f"FNDA:{calls},{name}"
    if functions:
        yield f"FNF:{len(functions)}"
        yield f"FNH:{sum(1 for each in functions if each.calls)}"
    own = sorted((at, count) for at, count in branches.items() if at.path == path)
    for at, count in own:
        shown = count if lines.get(at.line) else "-"
        yield f"BRDA:{at.line},{at.column},{int(at.is_jump)},{shown}"
    if own:
        yield f"BRF:{len(own)}"
        yield f"BRH:{sum(1 for _, count in own if count)}"
    for line, count in lines.items():
        yield f"DA:{line},{count}"
    yield f"LF:{len(lines)}"
    yield f"LH:{sum(1 for count in lines.values() if count)}"
    yield "end_of_record"


OUTPUT = "chandlery_measured"
NO_SOURCES = (
    "no contract sources are known: deploy contracts by name, or set devchain_sources "
    "= artifacts (the compiler's output) in the ini file"
)


class _Worker(Protocol):
    """A finished pytest-xdist worker."""

    workeroutput: dict[str, Any]


class Measuring:
    """A pytest plugin that records gas and coverage, and reports them at the end."""

    def __init__(self, config: pytest.Config, sources: Sources) -> None:
        self._config = config
        self._sources = sources
        self._shows_gas = config.getoption("chandlery_gas")
        self._shows_lines = config.getoption("chandlery_coverage")

    @cached_property
    def _recorder(self) -> Recorder:
        return Recorder(self._sources, with_lines=self._shows_lines)

    def follow(self, node: DevNode) -> None:
        """Record the transactions and calls on a chain."""
        self._recorder.follow(node)

    def pytest_sessionfinish(self) -> None:
        """In a pytest-xdist worker, pass the recorded data to the controller."""
        output = getattr(self._config, "workeroutput", None)
        if output is not None:
            output[OUTPUT] = self._recorder.data()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: _Worker) -> None:
        """Merge the data of a finished pytest-xdist worker, unless it crashed."""
        data = getattr(node, "workeroutput", {}).get(OUTPUT)
        if data:
            self._recorder.merge(data)

    def pytest_terminal_summary(
        self, terminalreporter: "pytest.TerminalReporter"
    ) -> None:
        """Print the reports and write the lcov file."""
        if self._config.option.collectonly:
            return
        say, recorder = terminalreporter.write_line, self._recorder
        if self._shows_gas:
            terminalreporter.section("gas used on dev chains")
            for line in gas_lines(recorder.gas):
                say(line)
        is_known = bool(self._sources) or bool(recorder.known)
        if self._shows_lines and is_known:
            terminalreporter.section("lines run on dev chains")
            hits = hits_of(self._sources, recorder.lines, recorder.known)
            for line in coverage_lines(hits):
                say(line)
            path = Path(self._config.getoption("chandlery_lcov"))
            branches = recorder.all_branches()
            say(structure_line(hits, branches))
            path.write_text(lcov(hits, branches))
            say(f"written to {path}")
        if not is_known:
            say(NO_SOURCES)
        if recorder.missed:
            say(
                f"{recorder.missed} transactions or calls were too long to trace for "
                "coverage"
            )
