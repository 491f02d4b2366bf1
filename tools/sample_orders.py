"""A contract whose orders resemble the shop's, with signed orders and a genesis."""

from dataclasses import replace

from chandlery.common.ethereum import rlp
from chandlery.node.chain.genesis import ConsensusConfig, Genesis, make_genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address

CHAIN_ID = 7001
BLOCK_GAS_LIMIT = 2_500_000_000
ORDER_GAS = 300_000
GAS_PER_FILLED_STORAGE_SLOT = 22_600
TRANSFER_GAS = 21_000
MAX_FEE_PER_GAS_WEI = 10**12
SENDER_COUNT = 250
ORDER_CONTRACT_ADDRESS = Address(
    bytes.fromhex("00000000000000000000000000000000000000aa")
)
TRANSFER_RECIPIENT = Address(bytes.fromhex("00000000000000000000000000000000000000bb"))


def order_contract_bytecode() -> bytes:
    """Return the runtime bytecode of the test contract."""
    order = bytes.fromhex(
        "5f355f52"  # Copy the order's id from the call data to memory.
        # Increment the order counter, and call its new value `n`. Hash the order's id
        # to get the order's first storage slot, `base`. The EVM stack is then [n,
        # base].
        "5f546001018060005560205f20"
    )
    for offset in range(5):
        # Write the order counter to storage slot `base + at`.
        order += bytes.fromhex(f"818160{offset:02x}0155")
    # Emit a log with the order's id as its topic, and stop.
    order += bytes.fromhex("5f3560205fa100")
    head_bytes = 7
    fill_pc = head_bytes + len(order)
    loop_pc = fill_pc + 4
    end_pc = loop_pc + 19
    head = bytes.fromhex("36604014") + bytes((0x60, fill_pc, 0x57))
    # Load the number of slots to fill, `count`, from the call data.
    body = bytes.fromhex("5b602035")
    body += bytes.fromhex("5b8015") + bytes((0x60, end_pc, 0x57))
    # Decrement `count`. Then write the value `start + count` to the storage slot with
    # that same number.
    body += bytes.fromhex("60019003805f35018055")
    body += bytes((0x60, loop_pc, 0x56)) + bytes.fromhex("5b00")
    return head + order + body


class OrderGenerator:
    """A generator of signed order transactions, each with a unique order id."""

    def __init__(self) -> None:
        self.sender_keys = [
            PrivateKey(keccak256(b"order%d" % i)) for i in range(SENDER_COUNT)
        ]
        self.sender_nonces = [0] * SENDER_COUNT
        self.generated_order_count = 0

    def next_orders(self, count: int) -> list[bytes]:
        """Return the next `count` orders, rotating through the senders."""
        return [self._next_order() for _ in range(count)]

    def next_transfers(self, count: int) -> list[bytes]:
        """Return `count` plain transfers, the cheapest kind of transaction."""
        return [
            self._sign_transaction(
                i % SENDER_COUNT, b"", TRANSFER_GAS, TRANSFER_RECIPIENT
            )
            for i in range(count)
        ]

    def storage_fill_transaction(self, start: int, count: int) -> bytes:
        """Return a transaction that writes `count` slots, beginning at slot `start`."""
        data = start.to_bytes(32, "big") + count.to_bytes(32, "big")
        return self._sign_transaction(
            0, data, 30_000 + GAS_PER_FILLED_STORAGE_SLOT * count
        )

    def _next_order(self) -> bytes:
        self.generated_order_count += 1
        reference = keccak256(
            b"reference" + self.generated_order_count.to_bytes(8, "big")
        )
        return self._sign_transaction(
            self.generated_order_count % SENDER_COUNT, reference, ORDER_GAS
        )

    def _sign_transaction(
        self, sender: int, data: bytes, gas: int, to: Address = ORDER_CONTRACT_ADDRESS
    ) -> bytes:
        nonce = self.sender_nonces[sender]
        self.sender_nonces[sender] += 1
        numbers = (CHAIN_ID, nonce, 0, MAX_FEE_PER_GAS_WEI, gas)
        fields: list[rlp.RlpItem] = [rlp.from_int(number) for number in numbers]
        fields += [to, b"", data, []]
        signature = self.sender_keys[sender].sign(
            keccak256(b"\x02" + rlp.encode(fields))
        )
        r_and_s = (signature[:32].lstrip(b"\0"), signature[32:64].lstrip(b"\0"))
        return b"\x02" + rlp.encode([*fields, rlp.from_int(signature[64]), *r_and_s])


def make_test_genesis(orders: OrderGenerator) -> Genesis:
    """Return a zero-base-fee genesis with the test contract and funded senders."""
    consensus = ConsensusConfig(gas_limit=BLOCK_GAS_LIMIT, zero_base_fee=True)
    balances = {key.address: 10**30 for key in orders.sender_keys}
    genesis = make_genesis(CHAIN_ID, [Address(b"\1" * 20)], balances, consensus, 1)
    contract = GenesisAccount(nonce=1, code=order_contract_bytecode())
    return replace(genesis, alloc={**genesis.alloc, ORDER_CONTRACT_ADDRESS: contract})
