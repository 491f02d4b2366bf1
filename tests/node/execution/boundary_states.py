"""Seeded genesis states and transactions with extreme balances, nonces and fees."""

from dataclasses import replace
from random import Random

from eth._utils.address import generate_contract_address

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.chain.transaction import SET_CODE_TX_TYPE
from tests.node.execution.assembler import code
from tests.node.execution.local_chain import WORDS, genesis_for
from tests.node.execution.signing import GWEI, Draft, address_of, authorization

MAX = 2**256 - 1
MAX_NONCE = 2**64 - 1
PROPOSER = "v1"
SENDERS = (*WORDS, PROPOSER)
CONTRACTS = tuple(bytes([0xC0 + n]) * 20 for n in range(4))
PRECOMPILES = tuple(n.to_bytes(20, "big") for n in (3, 4))
ADDRESSES = (*map(address_of, SENDERS), *CONTRACTS, *PRECOMPILES, b"\x77" * 20)

BALANCES = (0, 0, 1, 10**15, 10**24, 2**128, 2**255, MAX - 10**15, MAX - 8, MAX)
NONCES = (0, 0, 0, 0, 1, 2**32, 2**63, MAX_NONCE - 1, MAX_NONCE)
VALUES = (0, 0, 0, 1, 8, 9, 10**14, 10**15, 10**18, 2**128, 2**255, MAX)
BASE_FEES = (0, 7, GWEI, GWEI, 2**64 - 1)


def random_genesis(random: Random):
    """Return a genesis that also has accounts where contracts will be created."""
    fork = ForkActivation(0, random.choice(("prague", "osaka")))
    gas_limit = random.choice((700_000, 30_000_000, 2**63 - 1))
    consensus = ConsensusConfig(fork_schedule=(fork,), gas_limit=gas_limit)
    genesis = genesis_for(consensus=consensus)
    alloc = dict(genesis.alloc)
    for address in ADDRESSES:
        account = _account(random)
        if address in CONTRACTS:
            account = replace(account, code=_program(random))
        elif random.random() < 0.15:
            account = replace(account, code=b"\xef\x01\x00" + random.choice(ADDRESSES))
        alloc[address] = account
        if random.random() < 0.4:
            alloc[generate_contract_address(address, account.nonce)] = _account(random)
    return replace(genesis, alloc=alloc, base_fee_per_gas=random.choice(BASE_FEES))


def _account(random):
    balance = random.choice(BALANCES)
    # An import refuses storage in an empty account.
    storage = random.choice(({}, {}, {0: MAX, MAX: 1})) if balance else {}
    return GenesisAccount(balance, random.choice(NONCES), storage=storage)


def _program(random):
    """Return code that moves ether, and that stores whether each step succeeded."""
    program = b""
    for slot in range(random.randrange(4)):
        target = random.choice((*ADDRESSES, "ORIGIN", "CALLER", "COINBASE", "ADDRESS"))
        value = random.choice((*VALUES, "SELFBALANCE", "CALLVALUE"))
        gas = random.choice((0, 70_000, 70_000))
        initcode = random.choice((b"\0", code("ORIGIN", "SELFDESTRUCT"), b"\xfe"))
        in_memory = code(initcode, 0, "MSTORE")
        size = len(initcode)
        steps = (
            code(0, 0, 0, 0, value, target, gas, "CALL"),
            code(0, 0, 0, 0, value, target, gas, "CALL"),
            code(0, 0, 0, 0, value, target, gas, "CALLCODE"),
            code(
                0, 0, 0, 0, target, gas, random.choice(("STATICCALL", "DELEGATECALL"))
            ),
            in_memory + code(size, 32 - size, value, "CREATE"),
            in_memory + code(0, size, 32 - size, value, "CREATE2"),
            code(target, random.choice(("BALANCE", "EXTCODEHASH"))),
            code(random.choice(("GASPRICE", "BASEFEE", "GASLIMIT"))),
        )
        program += random.choice(steps) + code(slot, "SSTORE")
    selfdestruct = code(random.choice((*ADDRESSES, "ORIGIN")), "SELFDESTRUCT")
    return program + random.choice((code("STOP"), code(0, 0, "REVERT"), selfdestruct))


def random_transactions(random: Random, view, base_fee: int) -> list[bytes]:
    """Return one transaction per sender. Some of them are invalid."""
    transactions = []
    for sender in random.sample(SENDERS, len(SENDERS)):
        gas = random.choice((21_000, 2**18, 2**18, 300_000))
        widest = 2**128 // gas
        usual = base_fee + GWEI
        fee = random.choice((base_fee, usual, usual, 2**64, widest - 1, widest))
        affordable = max(0, view.balance(address_of(sender)) - gas * fee)
        draft = Draft(
            to=random.choice((*ADDRESSES, *CONTRACTS)),
            nonce=view.nonce(address_of(sender)),
            value=random.choice((*VALUES, affordable)),
            gas=gas,
            type=random.choice((0, 1, 2, 2, SET_CODE_TX_TYPE)),
            max_fee=fee,
            priority_fee=random.choice((0, 1, fee)),
        )
        if draft.type == SET_CODE_TX_TYPE:
            authority = random.choice(SENDERS)
            nonce = view.nonce(address_of(authority))
            signed = authorization(authority, random.choice(CONTRACTS), nonce)
            draft = replace(draft, authorizations=[signed])
        elif random.random() < 0.2:
            draft = replace(draft, to=b"", data=_program(random))
        transactions.append(draft.sign(sender))
    return transactions
