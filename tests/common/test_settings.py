"""Tests that errors in settings tables name misspelt keys and reveal no secrets."""

from dataclasses import dataclass
from typing import Annotated

import pytest

from chandlery.common.documents import UnreadableInputError
from chandlery.common.settings import FieldCheck, FieldReader, NumberRange, OneOf
from tests.common.wording import mentions

KEY = "ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"


@dataclass(frozen=True, slots=True)
class Part:
    name: str
    weight: Annotated[float, NumberRange(0.5, 9)] = 1.0


@dataclass(frozen=True, slots=True)
class Machine:
    """A record with one field of each supported kind."""

    kind: Annotated[str, OneOf("kill", "pause")]
    count: Annotated[int, NumberRange(1, 5)]
    host: Annotated[str, FieldCheck(lambda host: host != "", "a host")] = "here"
    main: Part | None = None
    limit: Annotated[float, NumberRange(0, 9)] | None = None
    parts: tuple[Part, ...] = ()
    steps: tuple[str, ...] = ()
    is_new: bool = False


def table(**fields: object) -> FieldReader:
    made = FieldReader(fields, "mine.toml")
    made.declare_field_names(("mean_ms", "max_ms", "mode"))
    return made


def test_valid_toml_table_is_converted_to_a_dataclass() -> None:
    part = {"name": "lid", "weight": 2}
    given = {"count": 2, "main": part, "parts": [part, {"name": "jar"}], "steps": ["a"]}
    found = FieldReader(
        {"kind": "kill", "limit": 3, **given}, "mine.toml"
    ).read_dataclass(Machine)
    lid = Part("lid", 2.0)
    assert found == Machine(
        "kill", 2, "here", lid, 3.0, (lid, Part("jar")), ("a",), False
    )


@pytest.mark.parametrize(
    ("given", "where", "words"),
    [
        ({}, "", ("'kind'", "missing")),
        ({"kind": "kil"}, ".kind", ("kill, pause", "'kil'", "'kill'")),
        ({"count": 6}, ".count", ("whole number", "1 to 5", "6")),
        ({"host": ""}, ".host", ("a host", "''")),
        ({"limit": 10}, ".limit", ("0 to 9", "10")),
        ({"parts": [{"name": "a"}, {}]}, ".parts[1]", ("'name'", "missing")),
        ({"main": {"name": 5}}, ".main.name", ("non-empty", "5")),
        ({"is_new": 1}, ".is_new", ("true or false", "1")),
        ({"stepps": []}, "", ("unknown", "'stepps'", "'steps'")),
    ],
)
def test_error_for_an_invalid_toml_table_names_the_field_and_cause(
    given: dict[str, object], where: str, words: tuple[str, ...]
) -> None:
    document = {"kind": "kill", "count": 1, **given} if given else {}
    with pytest.raises(UnreadableInputError) as raised:
        FieldReader(document, "mine.toml").read_dataclass(Machine)
    place, _, cause = str(raised.value).partition(": ")
    assert place == f"mine.toml{where}"
    assert mentions(cause, *words)


def test_caller_can_override_dataclass_field_defaults() -> None:
    part = FieldReader({"name": "lid"}, "mine.toml")
    assert part.read_dataclass(Part, weight=5.0) == Part("lid", 5.0)
    with pytest.raises(UnreadableInputError, match="the field 'weight' is missing"):
        part.read_dataclass(Part, weight=...)


def test_missing_field_error_points_to_the_misspelt_key() -> None:
    with pytest.raises(UnreadableInputError) as raised:
        table(mean_ms=1, maxx_ms=2).read_number("max_ms")
    message = str(raised.value)
    assert mentions(message, "mine.toml", "missing", "'maxx_ms'", "mean 'max_ms'")
    assert "mean_ms" not in message


def test_missing_field_error_does_not_report_a_similar_valid_key_as_a_typo() -> None:
    with pytest.raises(UnreadableInputError, match=r"'mean_ms' is missing$"):
        table(max_ms=2).read_number("mean_ms")


def test_unknown_field_error_suggests_the_closest_name() -> None:
    with pytest.raises(UnreadableInputError, match=r"'mod'.*'mode'"):
        table(mod="fast").reject_unknown_fields()


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("5s", ("'5s'",)),
        ("5", ("'5'", "quotes")),
        (float("nan"), ("0 to 10", "nan")),
        (float("inf"), ("0 to 10", "inf")),
        (-1, ("0 to 10", "-1")),
        (True, ("True",)),
        ([KEY], ("a list",)),
        (KEY, ()),
        ("http://me:secret@host", ()),
    ],
)
def test_error_for_an_invalid_setting_shows_its_value_unless_it_may_be_secret(
    value: object, words: tuple[str, ...]
) -> None:
    with pytest.raises(UnreadableInputError) as raised:
        table(max_ms=value).read_number("max_ms", high=10)
    message = str(raised.value)
    assert mentions(message, "mine.toml.max_ms", "number", *words)
    assert ("quotes" in message) == (value == "5")
    assert KEY[8:24] not in message
    assert "me:secret" not in message
