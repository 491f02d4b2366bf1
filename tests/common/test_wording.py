"""Tests that the message-checking helpers reject a wrong figure or name."""

import pytest

from tests.common.wording import code_blocks, figures_in, mentions

MESSAGE = "INVALID: node3 signed 30 of 1,200 blocks in 0.5 s (0xbb)."


def test_message_matcher_finds_expected_words_in_any_order_and_case() -> None:
    assert mentions(MESSAGE, "0xbb", "0.5 s", "30 of 1,200", "invalid", "block")


@pytest.mark.parametrize("wrong", ["3", "5 s", "1", "200", "valid", "node33"])
def test_message_matcher_does_not_match_parts_of_numbers_or_words(wrong: str) -> None:
    assert not mentions(MESSAGE, "node3", wrong)


def test_numbers_are_extracted_from_a_message_in_order() -> None:
    assert figures_in("node3 signed 30 of 1,200 blocks in 0.5 s.") == [30, 1200, 0.5]


def test_indented_and_fenced_code_blocks_are_extracted_from_markdown() -> None:
    page = "Text.\n\n    one\n      two\n\nText.\n\n```sh\nthree\n    four\n```\n"
    assert [block.strip() for block in code_blocks(page)] == [
        "one\n  two",
        "three\n    four",
    ]
