"""Decodes the reasons in a failed call's output.

Sources: the Solidity documentation; go-ethereum's accounts/abi/abi.go for the text of
panic codes.
"""

ERROR_STRING_SELECTOR = bytes.fromhex("08c379a0")
PANIC_SELECTOR = bytes.fromhex("4e487b71")
WORD_BYTES = 32
PANIC_REASONS = {
    0x00: "generic panic",
    0x01: "assert(false)",
    0x11: "arithmetic underflow or overflow",
    0x12: "division or modulo by zero",
    0x21: "enum overflow",
    0x22: "invalid encoded storage byte array accessed",
    0x31: "out-of-bounds array access; popping on an empty array",
    0x32: "out-of-bounds access of an array or bytesN",
    0x41: "out of memory",
    0x51: "uninitialized function",
}


def revert_reason(output: bytes) -> str:
    """Return the message of a Solidity Error or Panic, or "" for other data."""
    selector = output[:4]
    arguments = output[4:]
    if len(arguments) < WORD_BYTES:
        return ""
    first_word = _read_abi_word(arguments, 0)
    if selector == PANIC_SELECTOR:
        return PANIC_REASONS.get(first_word, f"unknown panic code: {first_word:#x}")
    if selector != ERROR_STRING_SELECTOR or first_word + WORD_BYTES > len(arguments):
        return ""
    length = _read_abi_word(arguments, first_word)
    start = first_word + WORD_BYTES
    if start + length > len(arguments):
        return ""
    text = arguments[start : start + length].decode(errors="replace")
    return text if text.strip("\0") else ""


def _read_abi_word(arguments: bytes, offset: int) -> int:
    return int.from_bytes(arguments[offset : offset + WORD_BYTES], "big")
