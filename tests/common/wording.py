"""Helpers that check a message or a page without depending on its wording.

assert mentions(message, "no quorum", "2 of 4", "0xbb")
assert figures_in(message) == [15, 8]
"""

import re
import textwrap

NUMBER = re.compile(r"(?<![\w.])\d+(?:,\d{3})*(?:\.\d+)?")
CODE_BLOCK = re.compile(
    r"^```[^\n]*\n(?P<fenced>.*?)^```|(?P<indented>(?:^ {4}[^\n]*\n\n*)+)",
    re.MULTILINE | re.DOTALL,
)


def mentions(text: str, *parts: str) -> bool:
    """Return whether every part occurs in the text, in any order and in any case.

    A part starts at the beginning of a word, and a number is matched whole: "3" is
    not found in "30", "0.3" or "node3".
    """
    return all(re.search(_pattern(part), text, re.IGNORECASE) for part in parts)


def _pattern(part: str) -> str:
    before = r"(?<![^\W_])(?<!\d[.,])" if part[0].isalnum() else ""
    after = r"(?![.,]?\d)" if part[-1].isdigit() else ""
    return before + re.escape(part) + after


def figures_in(text: str) -> list[float]:
    """Return the numbers in the text, in order, except those in names like "node3"."""
    return [float(number.replace(",", "")) for number in NUMBER.findall(text)]


def code_blocks(markdown: str) -> list[str]:
    """Return the code blocks of a Markdown page, whether fenced or indented."""
    blocks = CODE_BLOCK.findall(markdown)
    return [textwrap.dedent(fenced or indented) for fenced, indented in blocks]


def count_words(text: str) -> int:
    """Count the words and figures of a Markdown text, without its markup."""
    text = re.sub(r"<!--.*?-->|\]\(.*?\)", "", text)
    return sum(any(map(str.isalnum, word)) for word in text.split())
