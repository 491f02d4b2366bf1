"""Tests that every released name can still be imported from its original module.

`released_names.txt` lists one module per line with its public names from all releases.
`python -m tests.released_names COMMIT` adds a release, and `chandlery.common.former`
resolves moved modules. A name may leave the list only if its feature is gone and no
document, message or example ever showed it.
"""

import re
from functools import cache
from importlib import import_module
from inspect import getsource, signature
from pathlib import Path
from pkgutil import resolve_name

import pytest

from chandlery.common.former import table
from tests.released_names import PACKAGES, SIGNATURES

RELEASED = Path(__file__).with_name("released_names.txt").read_text().splitlines()
source = cache(getsource)


@pytest.mark.parametrize("room", PACKAGES)
def test_symbols_of_earlier_releases_still_import_from_their_original_modules(
    room: str,
) -> None:
    missing = []
    for line in RELEASED:
        path, *names = line.split()
        if path.split(".")[0] == room:
            try:
                module = import_module(path)
            except ModuleNotFoundError as error:
                # These modules need Rust to build. CI always builds them.
                if error.name == "chandlery_native" and "native" in path:
                    continue
                raise
            missing += [f"{path}.{name}" for name in names if not hasattr(module, name)]
    assert not missing


def test_documented_functions_still_accept_the_parameters_of_earlier_releases():
    for row in SIGNATURES.read_text().splitlines():
        name, *parameters = row.split()
        function = resolve_name(name)
        current = signature(getattr(function, "__func__", function))
        positional = [one for one in parameters if not one.endswith("=")]
        keywords = {one[:-1]: None for one in parameters if one.endswith("=")}
        assert list(current.parameters)[: len(positional)] == positional, name
        current.bind(*positional, **keywords)


def test_every_alias_of_a_renamed_class_member_resolves_to_an_existing_member():
    missing = []
    for path, members in table.members.items():
        for old, new in members.items():
            owner = getattr(import_module(path), old.partition(".")[0])
            # Instance attributes exist only in the source of the class.
            if not hasattr(owner, new) and not re.search(rf"\b{new}\b", source(owner)):
                missing.append(f"{path}:{old}")
    assert not missing
