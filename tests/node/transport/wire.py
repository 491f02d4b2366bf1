"""WebSocket frames as a client sends them, written without any library."""

from itertools import cycle
from operator import xor

CONTINUATION, TEXT, BINARY, PING = 0, 1, 2, 9
NO_MASK = bytes(4)


def frame(
    opcode: int, payload: bytes, fin: bool = True, mask: bytes = NO_MASK
) -> bytes:
    """Encode a frame as specified in RFC 6455, section 5.2."""
    size = len(payload)
    if size < 126:
        length = bytes([0x80 | size])
    elif size < 1 << 16:
        length = bytes([0x80 | 126]) + size.to_bytes(2, "big")
    else:
        length = bytes([0x80 | 127]) + size.to_bytes(8, "big")
    masked = payload if mask == NO_MASK else bytes(map(xor, payload, cycle(mask)))
    return bytes([(0x80 if fin else 0) | opcode]) + length + mask + masked
