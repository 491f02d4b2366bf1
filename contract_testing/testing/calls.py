"""Binds Python arguments to a contract function's parameters, and decodes results."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from chandlery.common.documents import MAX_NESTING_DEPTH, did_you_mean_hint
from chandlery.contract_testing.sources.interfaces import (
    Abi,
    AbiEntry,
    format_scalar_value,
)
from chandlery.contract_testing.testing import abi
from chandlery.contract_testing.testing.abi import ArgumentError
from chandlery.contract_testing.testing.comparable import parse_amount
from chandlery.contract_testing.testing.reverts import make_client_side_error

TRANSACTION_OPTIONS = ("sender", "value", "gas")
"""The keyword arguments that set fields of the transaction. If the contract function
has a parameter of the same name, the keyword fills that parameter instead.
"""
AMOUNT_FIELDS = frozenset(
    {"value", "balance", "gasPrice", "maxFeePerGas", "maxPriorityFeePerGas"}
)
CHEAT_METHOD_PREFIXES = ("anvil_", "hardhat_", "evm_")
MAX_JSON_INTEGER = 2**53
READ_ONLY_MUTABILITIES = ("view", "pure")


class BoundContractCall(NamedTuple):
    """A contract call after its arguments were matched to a function: the function's
    ABI entry, the encoded arguments and the transaction options.
    """

    item: Mapping[str, Any]
    arguments: bytes
    options: dict[str, Any]
    has_amount_string_argument: bool = False
    """Whether an integer was given as text, such as "1 ether"."""
    signature: str = ""


def is_view(item: Mapping[str, Any]) -> bool:
    """Return whether a function is read-only (`constant` before Solidity 0.5)."""
    return (
        item.get("stateMutability") in READ_ONLY_MUTABILITIES
        or item.get("constant") is True
    )


def bind_arguments(
    title: str, overloads: Abi, arguments: Sequence[Any], named: Mapping[str, Any]
) -> BoundContractCall:
    """Match the arguments to a contract function's overloads, and encode them.

    Raises ArgumentError if no overload fits, or if the choice is ambiguous.
    """
    matching = []
    problems = []
    for item in overloads:
        try:
            matching.append(_bind_to_overload(item, arguments, named))
        except ArgumentError as error:
            problems.append(f"{title}{_format_parameter_list(item)}: {error}")
    if not matching:
        raise ArgumentError("\n".join(problems))
    if len(matching) == 1:
        return matching[0]
    # Text goes to an overload with a string parameter before it counts as an amount.
    matching = [
        bound for bound in matching if not bound.has_amount_string_argument
    ] or matching
    # Prefer the overload that treats the most keywords as transaction options. For
    # example, a contract may have both deposit() and deposit(uint256 value). Then
    # `deposit(value=1)` calls deposit() and sends 1 wei.
    max_options = max(len(bound.options) for bound in matching)
    first, *others = (bound for bound in matching if len(bound.options) == max_options)
    if others:
        names = [bound.signature for bound in (first, *others)]
        raise ArgumentError(
            f"{title}: the arguments fit {' and '.join(names)}; choose one, as in "
            f'contract["{names[0]}"](...)'
        )
    return first


def _format_parameter_list(item: Mapping[str, Any]) -> str:
    inputs = AbiEntry.from_json(item).inputs
    return (
        f"({', '.join(f'{arg.canonical_type} {arg.name}'.strip() for arg in inputs)})"
    )


def _bind_to_overload(
    item: Mapping[str, Any], arguments: Sequence[Any], kwargs: Mapping[str, Any]
) -> BoundContractCall:
    entry = AbiEntry.from_json(item)
    inputs = entry.inputs
    keys = abi.parameter_names(inputs)
    if len(arguments) > len(keys):
        raise ArgumentError(f"expected {len(keys)} arguments, got {len(arguments)}")
    unfilled = keys[len(arguments) :]
    options = {name: value for name, value in kwargs.items() if name not in unfilled}
    for name in options:
        if name in TRANSACTION_OPTIONS:
            continue
        if name in keys:
            raise ArgumentError(f"argument {name} is given twice")
        hint = did_you_mean_hint(name, {*keys, *TRANSACTION_OPTIONS})
        raise ArgumentError(f"unknown keyword {name}; {hint}")
    if missing := [key for key in unfilled if key not in kwargs]:
        raise ArgumentError(f"missing argument {', '.join(missing)}")
    is_payable = item.get("stateMutability") == "payable" or item.get("payable")
    if is_payable and "value" in unfilled:
        raise ArgumentError(
            "value= could be the parameter of that name or the ether to send: pass the "
            "parameter by position, and the ether as value="
        )
    values = [*arguments, *(kwargs[key] for key in unfilled)]
    encoded = abi.encode(inputs, values)
    has_text = any(map(abi.contains_amount_string, inputs, values))
    return BoundContractCall(item, encoded, options, has_text, entry.signature)


def options_to_transaction_fields(
    options: Mapping[str, Any], default_sender: str
) -> dict[str, str]:
    """Convert `sender`, `value` and `gas` to JSON-RPC fields. Raises ArgumentError."""
    sender = options.get("sender")
    gas = options.get("gas")
    request = {
        "from": default_sender if sender is None else abi.to_address(sender),
        "value": hex(abi.to_wei(options.get("value", 0))),
    }
    if gas is not None:
        if not isinstance(gas, int) or isinstance(gas, bool) or gas < 0:
            raise ArgumentError(
                f"gas={abi.short_repr(gas)} is not a number of gas units"
            )
        request["gas"] = hex(gas)
    return request


def params_to_json(method: str, params: Sequence[Any]) -> list[Any]:
    """Convert the accounts, contracts, bytes and amounts in JSON-RPC parameters.

    An amount such as "1 ether" is converted in a cheat method's parameters and in the
    fields of a transaction. Raises ArgumentError for an invalid amount.
    """
    is_cheat = method.startswith(CHEAT_METHOD_PREFIXES)
    return [_value_to_json(param, is_cheat, MAX_NESTING_DEPTH) for param in params]


def _value_to_json(value: Any, is_amount: bool, depth: int) -> Any:
    if isinstance(value, str):
        is_amount = is_amount and parse_amount(value) is not None
        return hex(abi.to_wei(value)) if is_amount else value
    if isinstance(value, int):
        return hex(value) if is_amount and value > MAX_JSON_INTEGER else value
    if isinstance(value, bytes | bytearray):
        return f"0x{bytes(value).hex()}"
    if hasattr(type(value), "model_dump"):  # eth_account's signed authorization
        value = value.model_dump(by_alias=True)
    if isinstance(value, Mapping) and depth:
        return {
            _value_to_json(key, False, 0): _value_to_json(
                item, key in AMOUNT_FIELDS, depth - 1
            )
            for key, item in value.items()
        }
    if isinstance(value, list | tuple) and depth:
        return [_value_to_json(item, False, depth - 1) for item in value]
    address = getattr(value, "address", None)
    return str(address) if isinstance(address, str) else value


def to_transaction_object(
    request: Mapping[str, Any], default_sender: str
) -> dict[str, Any]:
    """Return a transaction object with a sender, and with hex strings for numbers."""
    set_fields = {name: value for name, value in request.items() if value is not None}
    [fields] = params_to_json("", [{"from": default_sender, **set_fields}])
    return {name: _with_hex_numbers(value) for name, value in fields.items()}


def _with_hex_numbers(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _with_hex_numbers(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_with_hex_numbers, value))
    return hex(value) if isinstance(value, int) else value


def decode_return_data(outputs: Abi, data: str) -> Any:
    """Decode return data to None, a single value or a Struct of several values.

    Raises DevChainError if the data does not match `outputs`.
    """
    raw = bytes.fromhex(data[2:])
    if (
        len(outputs) == 1
        and (word := abi.decode_word(outputs[0]["type"], raw)) is not None
    ):
        return word
    parameters = AbiEntry.from_json({"outputs": outputs}).outputs
    try:
        values = abi.decode(parameters, raw)
    except ValueError as error:
        kinds = ",".join(parameter.canonical_type for parameter in parameters)
        description = f"{format_scalar_value(raw)} ({error})" if raw else "no data"
        raise make_client_side_error(
            f"the contract returned {description}, but its ABI declares ({kinds}): is "
            "this the right interface for the address?"
        ) from None
    return values[0] if len(values) == 1 else values or None
