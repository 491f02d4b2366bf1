"""A generator of random Solidity contracts whose statements fail for some inputs.

It uses small numbers and few strings, so that many statements are identical and the
optimizer merges their code.
"""

from collections.abc import Sequence
from random import Random

NUMBERS = 13
"""Functions fail only for inputs below this number."""
TEXTS = (
    "x",
    "too little",
    "not allowed here",
    "a much longer reason than thirty-two characters, for two words",
)
STATEMENTS = (
    "require(x != {k});",
    'require(x != {k}, "{text}");',
    'require(x != {k}, "{text}");',
    'require(x != {k} && s < 1 << 255, "{text}");',
    "if (x == {k}) revert();",
    'if (x == {k}) revert("{text}");',
    "if (x == {k}) revert Bad();",
    "if (x == {k}) {{\n  revert Worse(x);\n}}",
    "assert(x != {k});",
    "bool {v} = x != {k};\nrequire({v});",
    'bool {v} = x != {k};\nseen[x] = 3;\nrequire({v}, "{text}");',
    "s += x == {k} ? type(uint).max : 1;",
    "s -= x == {k} ? type(uint).max : 0;",
    "s += uint(x == {k} ? type(uint).max : 1) * 2;",
    "s += 9 / (x ^ {k});",
    "s = s % (x ^ {k});",
    "s += list[x == {k} ? 9 : 0];",
    "seen[x] += x == {k} ? type(uint).max : 1;\nseen[x] += 1;",
    "list[1] = x - {k};",
    "small = uint8(x) + (x == {k} ? 250 : 3);",
    "seen[x] = s;",
    "s = x;",
    "emit Seen(x);",
    "other.hit(x, {k});",
    "s = other.get(x, {k});",
    "Other(x == {k} ? address(5) : address(other)).hit(x, 0);",
    "try other.get(x, {k}) returns (uint y) {{\n  s = y;\n}} catch {{\n"
    '  revert("{text}");\n}}',
    "try other.hit(x, {k}) {{\n  s = 1;\n}} catch Error(string memory why) {{\n"
    "  require(x != {k}, why);\n}}",
    "(bool {v},) = address(other).call(abi.encodeCall(other.hit, (x, {k})));\n"
    'require({v}, "{text}");',
)
AROUND = (
    "unchecked {{",  # Solidity does not allow nesting this block.
    "for (uint {v}; {v} < 2; {v}++) {{",
    "if (x > {k}) {{",
    "for (uint {v} = 2; {v} > 0;) {{\n  {v}--;",
)
OTHER = """contract Other {
  function hit(uint x, uint k) external pure {
    require(x != k, "hit");
  }
  function get(uint x, uint k) external pure returns (uint) {
    if (x == k) revert();
    return x;
  }
}
"""
STATE = """  error Bad();
  error Worse(uint a);
  event Seen(uint a);
  uint public s;
  uint8 small;
  uint[] list;
  mapping(uint => uint) seen;
  Other other;
  constructor() {
    list.push(1);
    list.push(2);
    other = new Other();
  }
"""


class Writer:
    """A generator of one contract."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._names = 0

    def contract(self) -> str:
        """Return the source of a contract with external functions f0, f1, ..."""
        count = self._random.randint
        modifiers = [f"q{at}" for at in range(count(0, 2))]
        inner = [f"g{at}" for at in range(count(0, 4))]
        text = f"pragma solidity ^0.8.0;\n{OTHER}contract Failing {{\n{STATE}"
        for name in modifiers:
            body = [*self._lines((), 1), "_;", *self._lines((), count(0, 1))]
            text += self._function(f"modifier {name}(uint x)", body)
        for at, name in enumerate(inner):
            head = f"function {name}(uint x) internal{self._modifier(modifiers)}"
            body = [*self._lines(inner[:at], count(1, 4)), "return s;"]
            text += self._function(f"{head} returns (uint)", body)
        for at in range(count(1, 4)):
            head = f"function f{at}(uint x) external{self._modifier(modifiers)}"
            text += self._function(head, self._lines(inner, count(1, 4)))
        return f"{text}}}\n"

    def _function(self, head: str, body: Sequence[str]) -> str:
        return "\n".join([f"  {head} {{", *(f"    {line}" for line in body), "  }\n"])

    def _modifier(self, known: Sequence[str]) -> str:
        is_used = known and self._random.random() < 0.4
        return f" {self._random.choice(known)}(x)" if is_used else ""

    def _lines(self, calls: Sequence[str], count: int, depth: int = 0) -> list[str]:
        """Return `count` statements, which may call the functions in `calls`."""
        lines = []
        for _ in range(count):
            if depth < 2 and self._random.random() < 0.15:
                inside = self._lines(calls, self._random.randint(1, 2), depth + 1)
                head = self._filled(self._random.choice(AROUND[depth:]))
                lines += [*head.split("\n"), *(f"  {line}" for line in inside), "}"]
            elif calls and self._random.random() < 0.25:
                form = self._random.choice(("{}(x);", "s = {}(x) + 1;"))
                lines.append(form.format(self._random.choice(calls)))
            else:
                lines += self._filled(self._random.choice(STATEMENTS)).split("\n")
        return lines

    def _filled(self, form: str) -> str:
        self._names += 1
        number, text = self._random.randrange(NUMBERS), self._random.choice(TEXTS)
        return form.format(k=number, text=text, v=f"v{self._names}")
