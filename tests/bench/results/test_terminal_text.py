"""Tests of tables of figures in a terminal."""

from chandlery.bench.results.terminal_text import numeric_table_lines


def test_cells_are_not_markup_and_wide_characters_are_aligned() -> None:
    lines = numeric_table_lines([["[red]:cat:", "1"], ["蠟燭", "22"]])
    assert lines == ["  [red]:cat:   1", "  蠟燭        22"]
