"""Tests that renamed fields of result records keep their stored JSON keys."""

from dataclasses import dataclass
from typing import Annotated

from chandlery.bench.results.folder import from_json_data, to_json_data
from chandlery.bench.results.json_keys import JsonKey, as_json_dict, get_by_json_key


@dataclass(frozen=True, slots=True)
class Fault:
    kind: str
    injected_at_s: Annotated[float | None, JsonKey("asked_s")] = None

    @property
    def was_injected(self):
        return self.injected_at_s is not None


@dataclass
class Trial:
    faults_by_site: Annotated[dict[str, list[Fault]], JsonKey("places")]


TRIAL = Trial({"injected_at_s": [Fault("kill", 1.5)]})
STORED = {"places": {"injected_at_s": [{"kind": "kill", "asked_s": 1.5}]}}


def test_nested_records_are_written_with_their_annotated_json_keys():
    assert as_json_dict(TRIAL) == to_json_data(TRIAL) == STORED


def test_nested_records_are_read_from_their_annotated_json_keys():
    assert from_json_data(Trial, STORED) == TRIAL


def test_field_takes_its_default_if_its_json_key_is_missing():
    assert from_json_data(Fault, {"kind": "kill", "injected_at_s": 2}) == Fault("kill")


def test_lookup_by_json_key_finds_renamed_fields_and_properties():
    fault = Fault("kill", 1.5)
    assert get_by_json_key(fault, "asked_s") == 1.5
    assert get_by_json_key(fault, "was_injected") is True
