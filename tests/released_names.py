"""Generate chandlery_common/former.txt, which keeps moved names importable.

    python -m tests.released_names [COMMIT ...]

Each COMMIT is first added to released_names.txt, which lists one module per line with
the public names that it defined in any release, and to released_signatures.txt, which
lists the parameters of its documented functions and methods.

If a name has several possible new locations, add the row
`old.module:Name new.module:Name` to former.txt and run this again. Names are matched by
spelling, so check that each new row leads to the same thing. Correct a wrong row, or
remove both the row and its name in released_names.txt.

A name that no longer exists is dropped if no released document mentioned it.
Otherwise its package's `former.py` needs a replacement for it.
"""

import ast
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path

LIST = Path(__file__).with_suffix(".txt")
SIGNATURES = LIST.with_name("released_signatures.txt")
ROOT = LIST.parent.parent
TABLE = ROOT / "chandlery_common" / "former.txt"
PACKAGES = ("bench", "central_baseline", "chandlery_common", "node", "shop_contract")
RELEASES = (
    *("37fbdf0", "4c19321", "0dba615", "3af6467"),
    *("8d845168", "1e576d04", "39ea8099", "27a93e0f"),
)
API_PACKAGE = "node.testing"
NOT_INSTALLED = ("node/execution/rust/", "node/execution/bench_engine/", "/figures/")


def git(*words: str) -> str:
    return subprocess.run(
        ["git", *words], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout


def module_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def is_installed(path: str) -> bool:
    return path.endswith(".py") and not any(part in path for part in NOT_INSTALLED)


def defined_in(statements: Iterable[ast.stmt]) -> Iterator[str]:
    """Yield the public names that the statements define, excluding imports."""
    for item in statements:
        match item:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name
            case ast.ClassDef(name=name) | ast.AnnAssign(target=ast.Name(id=name)):
                yield name
            case ast.Assign(targets=targets):
                for target in targets:
                    parts = target.elts if isinstance(target, ast.Tuple) else [target]
                    yield from (one.id for one in parts if isinstance(one, ast.Name))
            case ast.If(test=ast.Name(), body=body) | ast.Try(body=body):
                yield from defined_in(body)


def imported_in(statements: Iterable[ast.stmt]) -> Iterator[str]:
    for item in statements:
        if isinstance(item, (ast.Import, ast.ImportFrom)):
            yield from (alias.asname or alias.name for alias in item.names)


def modules_in(commit: str) -> Iterator[tuple[str, list[ast.stmt]]]:
    """Yield each installed module of a commit with its statements."""
    for path in git("ls-tree", "-r", "--name-only", commit, *PACKAGES).splitlines():
        if is_installed(path) and not path.endswith("__main__.py"):
            yield module_of(path), ast.parse(git("show", f"{commit}:{path}")).body


def is_documented_method(owner: str, name: str) -> bool:
    """Return whether a released document showed a call of the method or constructor."""
    call = f"chandlery.{owner}(" if name == "__init__" else f"`{name}("
    return call in documented()


def signatures_in(module: str, body: list[ast.stmt]) -> Iterator[str]:
    """Yield a row for each documented function and method of a module.

    A row has the name and the parameters. Keyword-only parameters end with "=".
    """
    functions = [("", item) for item in body]
    for item in body:
        is_api = isinstance(item, ast.ClassDef) and module.startswith(API_PACKAGE)
        if is_api and f"### {item.name}\n" in documented():
            functions += [(item.name, member) for member in item.body]
    for owner, item in functions:
        if not isinstance(item, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        if any("property" in ast.unparse(one) for one in item.decorator_list):
            continue
        if (is_documented_method if owner else was_shown)(owner or module, item.name):
            names = [one.arg for one in item.args.posonlyargs + item.args.args]
            names += [f"{one.arg}=" for one in item.args.kwonlyargs]
            name = f"{owner}.{item.name}" if owner else item.name
            yield " ".join([f"{module}:{name}", *names])


def add_release(commit: str, listed: dict[str, set[str]]) -> None:
    """Add a commit's public names to `listed`, and its signatures to their file."""
    rows = set(SIGNATURES.read_text().splitlines())
    for module, body in modules_in(commit):
        names = (name for name in defined_in(body) if name[0] != "_")
        listed.setdefault(module, set()).update(names)
        rows.update(signatures_in(module, body))
    SIGNATURES.write_text("\n".join(sorted(rows)) + "\n")


@cache
def documented() -> str:
    """Return the text of the releases' documents and of their examples' imports."""
    paths = (
        (c, p)
        for c in RELEASES
        for p in git("ls-tree", "-r", "--name-only", c).splitlines()
    )
    return "\n".join(
        git("show", f"{commit}:{path}")
        for commit, path in paths
        if path.endswith(".md") and path != "CHANGELOG.md"
    )


@cache
def shown_names() -> set[str]:
    """Return each imported name and each `owner.name` in the released documents."""
    imports = " ".join(re.findall(r"import ([^\n]*)", documented()))
    dotted = re.findall(r"\b(?=(\w+\.\w+))", documented())
    return {*re.findall(r"\w+", imports), *dotted}


def was_shown(module: str, name: str) -> bool:
    leaf = module.rpartition(".")[2]
    return not shown_names().isdisjoint({name, f"{leaf}.{name}"})


class Tree:
    """An index of where names are currently defined."""

    def __init__(
        self, listed: Mapping[str, set[str]], moved: Mapping[str, str]
    ) -> None:
        """`moved` is the existing table. A module in it that exists again has moved
        back.
        """
        self.listed = {
            module: {name for name in names if f"{module}:{name}" not in moved}
            for module, names in listed.items()
            if module not in moved
        }
        self.defined: dict[str, set[str]] = {}
        self.known: dict[str, set[str]] = {}
        """The names in each module, including imported ones."""
        self.places: dict[str, list[str]] = {}
        for path in git("ls-files", *PACKAGES, "tools").splitlines():
            file = ROOT / path
            if path.endswith(".py") and file.is_file() and is_installed(path):
                body, module = ast.parse(file.read_text()).body, module_of(path)
                self.defined[module] = set(defined_in(body))
                self.known[module] = self.defined[module] | set(imported_in(body))
                for name in self.defined[module]:
                    self.places.setdefault(name, []).append(module)

    def has(self, place: str) -> bool:
        """Return whether the module, or the `module:name`, exists."""
        module, _, name = place.partition(":")
        return module in self.defined and (not name or name in self.known[module])

    def find(self, name: str, was: str) -> list[str]:
        """Return the modules that the name may have moved to, excluding those that
        always defined their own name with this spelling.
        """
        packages = (was.partition(".")[0], "chandlery_common")
        return [
            place
            for place in self.places.get(name, [])
            if place.startswith(packages) and name not in self.listed.get(place, ())
        ]


def rows_of(
    module: str, names: set[str], tree: Tree, old: dict[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield (old, new) rows for what moved. `new` is empty for a removed name, and
    lists several locations if the move is ambiguous.
    """
    was = old.get(module, module)
    wanted = {
        name: old.get(f"{module}:{name}", f"{was}:{name}").split(":") for name in names
    }
    near = Counter(
        place for home, name in wanted.values() for place in tree.find(name, home)
    )
    # Python imports a module that exists, so a row cannot redirect it.
    now = module if module in tree.defined else was
    if now not in tree.defined:
        while now not in tree.defined:
            now = now.rpartition(".")[0]
        now = max(near, key=near.__getitem__, default=now)
    if now != module:
        yield module, now
    for name, (home, new) in sorted(wanted.items()):
        known = [place for place in (home, now) if new in tree.known.get(place, ())]
        places = known[:1] or tree.find(new, home)
        best = max((near[place] for place in places), default=0)
        found = [f"{p}:{new}" for p in places if known or near[p] == best]
        if found != [f"{now}:{name}"]:
            yield f"{module}:{name}", " ".join(found)


def member_rows(row: str, now: str, tree: Tree) -> list[str]:
    """Return the row of a renamed member, following its class to the current module."""
    module, _, member = row.partition(":")
    owner = member.partition(".")[0]
    stayed = owner in tree.defined.get(module, ())
    homes = [module] if stayed else tree.find(owner, module)
    return [f"{home}:{member} {home}:{now.partition(':')[2]}" for home in homes]


def main(*commits: str) -> None:
    listed = {
        module: set(names)
        for module, *names in map(str.split, LIST.read_text().splitlines())
    }
    for commit in commits:
        add_release(commit, listed)

    def is_listed(row: str) -> bool:
        module, _, name = row.partition(":")
        return module in listed and (not name or name in listed[module])

    old = dict(map(str.split, TABLE.read_text().splitlines()))
    tree, table, troubles = Tree(listed, old), [], []
    for row, now in old.items():
        if "." in row.partition(":")[2]:
            table += member_rows(row, now, tree)
        elif not is_listed(row) and tree.has(now):
            table.append(f"{row} {now}")
    for module, names in sorted(listed.items()):
        rows = list(rows_of(module, names, tree, old))
        if names and len([row for row, now in rows if not now]) == len(names):
            print(f"{module} is gone with all its names")
            del listed[module]
            continue
        for row, now in rows:
            name = row.partition(":")[2]
            if " " in now:
                troubles.append(f"{row} may be any of {now}: write one into the table")
            elif now:
                table.append(f"{row} {now}")
            elif was_shown(row.partition(":")[0], name):
                troubles.append(f"{row} is gone, but documents showed it")
            else:
                print(f"{row} is gone: it leaves the list")
                names.remove(name)
    lines = (" ".join([module, *sorted(listed[module])]) for module in sorted(listed))
    LIST.write_text("\n".join(lines) + "\n")
    TABLE.write_text("\n".join(sorted(table)) + "\n")
    if troubles:
        sys.exit("\n".join(troubles))


if __name__ == "__main__":
    main(*sys.argv[1:])
