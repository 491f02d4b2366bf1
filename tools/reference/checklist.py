"""Generates the reference of checklist.json from the descriptions in checklist.toml."""

from collections.abc import Iterator

from tools.reference import figures

INTRODUCTION = """\
The [check of an application](../workloads.md#is-my-application-safe-on-several-servers)
writes `checklist.json` to the run's directory, and prints it with `--json`. The file
holds one [check](#check). Later releases may add keys, steps and kinds of problem, but
a released one keeps its name and meaning. Sentences may be reworded."""


def load_descriptions() -> dict[str, dict[str, figures.KeyDescription]]:
    """Return the description of each key, by the kind of object that has it."""
    return figures.load_descriptions("checklist.toml")


def markdown_blocks() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield INTRODUCTION
    yield from figures.object_tables(load_descriptions())
