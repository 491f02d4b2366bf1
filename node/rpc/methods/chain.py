"""Methods for the node itself, fees and consensus (eth_chainId, net_*, qbft_*)."""

import zlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from chandlery.node.chain.block import Header
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS, read_validators
from chandlery.node.chain.hardforks import (
    HARDFORKS,
    BlobRules,
    ForkActivation,
    Hardfork,
)
from chandlery.node.chain.proofs import prove_receipt, validator_set_changes
from chandlery.node.chain.validators import (
    CommitCertificate,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    recover_signers,
    validator_set_hash,
)
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    CONSOLIDATION_REQUEST_CONTRACT,
    WITHDRAWAL_REQUEST_CONTRACT,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_ADDRESS, Address, hex_data
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import invalid_params, server_error
from chandlery.node.rpc.formats import PENDING_TX_POSITION, transaction_json
from chandlery.node.rpc.params import (
    LATEST_BLOCK,
    BlockId,
    Params,
    parse_address,
    parse_storage_word,
)
from chandlery.node.rpc.signing import (
    SUGGESTED_PRIORITY_FEE_WEI,
    fill_transaction,
    signing_payload,
)

RPC_NAMESPACES = (
    "chandlery",
    "debug",
    "eth",
    "net",
    "qbft",
    "rpc",
    "trace",
    "txpool",
    "web3",
)


DEFAULT_SIGNER_METRICS_BLOCKS = 100
MAX_SIGNER_METRICS_BLOCKS = 10_000
"""Default and maximum number of blocks in one qbft_getSignerMetrics request."""


class ChainMethods:
    """Handlers for node information, fees, peers and consensus."""

    def __init__(self, chain: Chain) -> None:
        self._chain = chain

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_chainId": self.chain_id,
            "eth_syncing": self.syncing,
            "eth_accounts": self.accounts,
            "eth_coinbase": self.coinbase,
            "eth_mining": self.mining,
            "eth_hashrate": self.hashrate,
            "eth_protocolVersion": self.protocol_version,
            "eth_gasPrice": self.gas_price,
            "eth_maxPriorityFeePerGas": self.max_priority_fee,
            "eth_baseFee": self.base_fee,
            "eth_blobBaseFee": self.blob_base_fee,
            "eth_capabilities": self.capabilities,
            "eth_networkId": self.net_version,
            "debug_getBadBlocks": self.bad_blocks,
            "rpc_modules": self.rpc_modules,
            "net_version": self.net_version,
            "net_listening": self.net_listening,
            "net_peerCount": self.net_peer_count,
            "web3_clientVersion": self.client_version,
            "web3_sha3": self.sha3,
            "qbft_getCommitCertificate": self.commit_certificate,
            "qbft_getValidatorsByBlockNumber": self.validators,
            "qbft_getSignerMetrics": self.signer_metrics,
            "qbft_getEvidence": self.equivocation_evidence,
            "qbft_status": self.node_status,
            "chandlery_publicNodes": self.public_rpc_nodes,
            "chandlery_getPreimage": self.get_hash_preimage,
        }

    async def chain_id(self, raw: Any) -> str:
        Params(raw, 0)
        return hex(self._chain.chain_id)

    async def syncing(self, raw: Any) -> Any:
        Params(raw, 0)
        return self._chain.status().get("syncing") or False

    async def accounts(self, raw: Any) -> list[str]:
        """Return an empty list, because a node holds no user keys. A dev chain returns
        its funded accounts.
        """
        Params(raw, 0)
        return []

    async def coinbase(self, raw: Any) -> str:
        Params(raw, 0)
        return hex_data(self._chain.head.coinbase)

    async def mining(self, raw: Any) -> bool:
        Params(raw, 0)
        return False

    async def hashrate(self, raw: Any) -> str:
        Params(raw, 0)
        return "0x0"

    async def protocol_version(self, raw: Any) -> str:
        Params(raw, 0)
        return "0x1"

    async def gas_price(self, raw: Any) -> str:
        Params(raw, 0)
        return hex(self._next_base_fee() + self._suggested_tip())

    async def max_priority_fee(self, raw: Any) -> str:
        Params(raw, 0)
        return hex(self._suggested_tip())

    def _suggested_tip(self) -> int:
        return (
            0 if self._chain.header_rules.zero_base_fee else SUGGESTED_PRIORITY_FEE_WEI
        )

    def _next_base_fee(self) -> int:
        return self._chain.header_rules.base_fee_after(self._chain.head)

    async def base_fee(self, raw: Any) -> str:
        """Return the next block's base fee, in wei."""
        Params(raw, 0)
        return hex(self._next_base_fee())

    async def blob_base_fee(self, raw: Any) -> str:
        """Return the next block's blob base fee, in wei."""
        Params(raw, 0)
        chain = self._chain
        return hex(
            chain.blob_base_fee(chain.header_rules.excess_blob_gas_after(chain.head))
        )

    async def capabilities(self, raw: Any) -> dict[str, Any]:
        """Return which block history this node can serve, as {head, blocks, tx,
        receipts, logs, state, stateproofs}. Load balancers use this to route requests.
        The oldest block with available state is not reported, which the execution-apis
        specification allows.
        """
        Params(raw, 0)
        head = self._chain.head
        earliest = self._chain.resolve_height(BlockId(tag="earliest")) or 0
        oldest = max(earliest, self._chain.oldest_block_number)
        retention = {"disabled": False, "oldestBlock": hex(oldest)}
        return {
            "head": {"number": hex(head.number), "hash": hex_data(head.digest)},
            **dict.fromkeys(("blocks", "tx", "receipts", "logs"), retention),
            "state": {"disabled": False},
            "stateproofs": {"disabled": False},
        }

    async def bad_blocks(self, raw: Any) -> list[Any]:
        """Return an empty list, because this node does not store invalid blocks."""
        Params(raw, 0)
        return []

    async def rpc_modules(self, raw: Any) -> dict[str, str]:
        """Return the namespaces that the server offers, each with the version "1.0"."""
        Params(raw, 0)
        return dict.fromkeys(RPC_NAMESPACES, "1.0")

    async def net_version(self, raw: Any) -> str:
        """Return the chain id as a decimal string."""
        Params(raw, 0)
        return str(self._chain.chain_id)

    async def net_listening(self, raw: Any) -> bool:
        Params(raw, 0)
        return True

    async def net_peer_count(self, raw: Any) -> str:
        Params(raw, 0)
        return hex(len(self._chain.status().get("peers", ())))

    async def client_version(self, raw: Any) -> str:
        Params(raw, 0)
        return self._chain.client_version

    async def sha3(self, raw: Any) -> str:
        return hex_data(keccak256(Params(raw, 1).hex_bytes(0)))

    async def commit_certificate(self, raw: Any) -> dict[str, Any] | None:
        """Return the commit certificate that makes a block final. Params: [block].

        The result is null for the genesis block and for an unknown block.

        - `height`, `round`, `blockHash`: the block, and the round that committed it.
        - `seals`: the commit signatures of a quorum of validators.
        - `signers`: the addresses of those validators.
        - `raw`: the encoded certificate.
        """
        block_id = Params(raw, 1).block_id(0)

        def find() -> bytes | None:
            number = self._chain.resolve_height(block_id)
            raw_certificate = (
                self._chain.commit_certificate_at(number) if number else None
            )
            if number and raw_certificate is None:
                self._chain.check_block_not_pruned(number)
            return raw_certificate

        # An older certificate is read from disk with its block, which may be large.
        read = (
            self._chain.read
            if block_id == LATEST_BLOCK
            else self._chain.run_history_read
        )
        encoded = await read(find)
        if encoded is None:
            return None
        certificate = CommitCertificate.decode(encoded)
        return {
            "height": hex(certificate.height),
            "round": hex(certificate.round),
            "blockHash": hex_data(certificate.digest),
            "seals": [hex_data(seal) for seal in certificate.seals],
            "signers": [
                hex_data(signer) for signer in self._certificate_signers(certificate)
            ],
            "raw": hex_data(encoded),
        }

    def _certificate_signers(self, certificate: CommitCertificate) -> list[Address]:
        genesis = self._chain.require_block(BlockId(tag="earliest")).digest
        domain = SigningDomain(self._chain.chain_id, genesis)
        return recover_signers(certificate, domain, Secp256k1Verifier())

    async def validators(self, raw: Any) -> list[str]:
        """Return the addresses of the validators that sign the block after the given
        one. Params: [block].
        """
        block_id = Params(raw, 1).block_id(0)
        if block_id.tag == "pending":
            pending_set = await self._chain.read_state(
                block_id,
                lambda view: read_validators(
                    lambda slot: view.slot(VALIDATOR_CONTRACT_ADDRESS, slot)
                ),
            )
            if pending_set is not None:
                return [hex_data(address) for address in pending_set]
            # The pending state has no validator list, so use the latest block's.
            block_id = LATEST_BLOCK

        def find() -> tuple[int, tuple[Address, ...]]:
            number = self._chain.resolve_height(block_id)
            # A pruned block is gone, but its validators are still known.
            if number is None:
                number = self._chain.require_block(block_id).header.number
            elif number >= self._chain.oldest_block_number:
                self._require_header(number)
            return number, self._chain.validators(number)

        number, addresses = await self._chain.run_history_read(find)
        if not addresses:
            raise server_error(f"no validator set is known at block {number}")
        return [hex_data(address) for address in addresses]

    async def signer_metrics(self, raw: Any) -> list[dict[str, str]]:
        """Return each validator's proposed and missed blocks. Params: [from, to].

        As in Besu, the range excludes its last block and defaults to the 100 blocks
        before the head. It may span at most 10,000 blocks. Each entry of the result
        has:

        - `address`: the validator.
        - `proposedBlockCount`: the number of blocks in the range that it proposed.
        - `missedBlockCount`: the number of its turns at which another validator's block
          was committed.
        - `lastProposedBlockNumber`: its newest block in the range, or 0.
        """
        params = Params(raw, 2)
        head = self._chain.head.number
        # Start no earlier than the second-oldest stored block, because a block's
        # expected proposer is derived from its parent.
        earliest = BlockId(
            number=max(
                self._chain.oldest_block_number + 1,
                head - DEFAULT_SIGNER_METRICS_BLOCKS,
            )
        )
        ids = params.block_id(0, earliest), params.block_id(1)
        heights = await self._chain.read(
            lambda: [self._chain.resolve_height_at(block_id, head) for block_id in ids]
        )
        first, end = (head if height is None else height for height in heights)
        if first > end:
            raise invalid_params("the first block is after the last one")
        if end - first > MAX_SIGNER_METRICS_BLOCKS:
            raise invalid_params(
                f"at most {MAX_SIGNER_METRICS_BLOCKS} blocks per request"
            )
        return await self._chain.run_history_scan(
            lambda: self._compute_signer_metrics(max(1, first), end)
        )

    def _require_header(self, number: int) -> Header:
        """Return a header, or raise the RpcError that says why it is missing."""
        header = self._chain.stored_header(number)
        return header or self._chain.require_block(BlockId(number=number)).header

    def _compute_signer_metrics(self, first: int, end: int) -> list[dict[str, str]]:
        chain = self._chain
        proposed = Counter[Address]()
        missed = Counter[Address]()
        last_proposed = dict.fromkeys(chain.validators(max(0, end - 1)), 0)
        parent = self._require_header(first - 1)
        for number in range(first, end):
            header = self._require_header(number)
            if members := chain.validators(number - 1):
                skipped = ValidatorSet(members).validators_that_missed_turn(
                    parent.coinbase, header.coinbase
                )
                missed.update(skipped)
            proposed[header.coinbase] += 1
            last_proposed[header.coinbase] = number
            parent = header
        return [
            {
                "address": hex_data(address),
                "proposedBlockCount": hex(proposed[address]),
                "missedBlockCount": hex(missed[address]),
                "lastProposedBlockNumber": hex(last_proposed.get(address, 0)),
            }
            for address in sorted({*last_proposed, *missed})
        ]

    async def equivocation_evidence(self, raw: Any) -> list[dict[str, Any]]:
        """Return this node's evidence of equivocation (double signing).

        Each entry of the result has:

        - `validator`: the address that signed two conflicting messages.
        - `height`, `round`: where the messages conflict, as JSON numbers.
        - `kind`: the type of the messages, such as `prepare` or `commit`.
        - `raw`: both signed messages, encoded.
        """
        Params(raw, 0)
        return self._chain.equivocation_evidence()

    async def node_status(self, raw: Any) -> dict[str, Any]:
        """Return the node's status, on which `chandlery status` and `doctor` rely.

        Numbers are JSON numbers. A dev chain returns only some of these fields, and
        adds `dev`.

        - `node`, `role`, `version`, `executor`, `compiled`, `python_optimized`: the
          node's address, its role (`validator`, `follower` or `removed`) and its
          software.
        - `chain_id`, `genesis_hash`: the chain.
        - `ready`: whether the node has the latest block, a quorum signs, and no block
          is overdue, unless a slow transaction may be the cause.
        - `head`: the latest block's `height`, `hash`, `timestamp` and `age_s`, and
          whether the next block is `overdue`.
        - `syncing`: the result of `eth_syncing`, or null if the node is not syncing.
        - `needs_snapshot`: whether enough peers are ahead to be trusted, and all of
          them have pruned the next block.
        - `consensus`: the current `height`, `round`, `phase` and `proposer`. Its
          `signing` is `yes`, `observer`, or the reason why the validator does not sign.
        - `quorum`: the number of signatures that a block needs.
        - `validators`: each validator's `address` and `version`, whether it is
          `connected` and `signs`, the message types `heard` from it in this round, its
          `round_trip_ms`, and its clock offset `clock_ahead_s`.
        - `peers`: each connected peer's `address`, `endpoint`, `height`, `oldest`
          block and `version`, and whether the connection is `inbound`.
        - `unreachable`: the reason why a peer cannot be dialled, by address.
        - `pool`: the number of `executable` transactions, and of `gapped` ones, which
          wait for an earlier nonce.
        - `disputed_transactions`: the `hash`, `height` and `reason` of each transaction
          that was dropped because the validators disagree about its result.
        - `slow_transactions`: the `hash`, `height` and `budget_ms` of each transaction
          that exceeded its CPU time budget in the last ten minutes.
        - `damage`: how many damaged items were `found`, were `repaired` and remain
          `unrepaired`, the current `problems`, and the number of completed `scrubs`.
        - `settings`, `next_settings`: the settings that `chandlery changes` controls,
          and their scheduled change or null.
        - `continued`: the records of `chandlery genesis continue`.
        - `fork`: null, or the evidence of two final branches: the `height`, the hashes
          of the `own` and the `other` block, the `signers` of both, and whether the
          operator has `decided`.
        - `starts_in_s`: the time until the genesis time, or null once it has passed.
        - `disk_full`, `evidence`, `foreign_signature_age_s`: signs of a full disk, of
          equivocation, and of another process that signs with this node's key.
        """
        Params(raw, 0)
        return self._chain.status()

    async def public_rpc_nodes(self, raw: Any) -> list[dict[str, Any]]:
        """Return the public JSON-RPC URLs that the network's nodes have announced.

        Each entry of the result has:

        - `address`, `role`: the node's address, and `validator` or `follower`.
        - `url`: its `[public] url`.
        - `at`: the Unix time of the announcement in milliseconds, as a JSON number.
        - `signature`: the node's signature of the announcement.
        """
        Params(raw, 0)
        return self._chain.public_nodes()

    async def get_hash_preimage(self, raw: Any) -> str | None:
        """Return a value that a pruned block logged with its hash. Params: [hash].

        Pruning and snapshots keep the value of every log whose data is `(bytes32 hash,
        bytes value)`, if `hash` is the value's Keccak-256 hash and the value has at
        most 1,024 bytes. The shop logs encrypted delivery addresses in this form.

        The result is null if no pruned block logged the value. Search the remaining
        blocks with `eth_getLogs` first.
        """
        digest = Params(raw, 1).hash(0)
        stored_preimage = await self._chain.run_history_read(
            lambda: self._chain.preimage_of_hash(digest)
        )
        return None if stored_preimage is None else hex_data(stored_preimage)


# Methods that fill in a transaction's missing fields and describe the chain's rules.

MAX_STORAGE_SLOTS_PER_REQUEST = 1_024
BLOB_SCHEDULE_WHEN_DISABLED = {
    "baseFeeUpdateFraction": 5_007_716,
    "max": 0,
    "target": 0,
}
"""The `blobSchedule` that eth_config reports for a chain without blobs. The update
fraction is that of the Prague hard fork (EIP-7691).
"""
PRECOMPILES = {
    "ECREC": 1,
    "SHA256": 2,
    "RIPEMD160": 3,
    "ID": 4,
    "MODEXP": 5,
    "BN254_ADD": 6,
    "BN254_MUL": 7,
    "BN254_PAIRING": 8,
    "BLAKE2F": 9,
    "KZG_POINT_EVALUATION": 10,
    "BLS12_G1ADD": 11,
    "BLS12_G1MSM": 12,
    "BLS12_G2ADD": 13,
    "BLS12_G2MSM": 14,
    "BLS12_PAIRING_CHECK": 15,
    "BLS12_MAP_FP_TO_G1": 16,
    "BLS12_MAP_FP2_TO_G2": 17,
}
P256_PRECOMPILE = {"P256VERIFY": 0x100}
PRE_OSAKA_FORKS = HARDFORKS[: Hardfork.OSAKA]
SYSTEM_CONTRACTS = {
    "BEACON_ROOTS_ADDRESS": hex_data(BEACON_ROOTS_CONTRACT),
    "CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS": hex_data(CONSOLIDATION_REQUEST_CONTRACT),
    # This chain has no deposit contract.
    "DEPOSIT_CONTRACT_ADDRESS": hex_data(ZERO_ADDRESS),
    "HISTORY_STORAGE_ADDRESS": hex_data(BLOCK_HASH_HISTORY_CONTRACT),
    "WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS": hex_data(WITHDRAWAL_REQUEST_CONTRACT),
}


class EthUtilityMethods:
    """Handlers for eth_fillTransaction, eth_config (EIP-7910), eth_getStorageValues."""

    def __init__(self, chain: Chain, gas_cap: int) -> None:
        self._chain = chain
        self._gas_cap = gas_cap

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_fillTransaction": self.fill_transaction,
            "eth_config": self.fork_config,
            "eth_getStorageValues": self.get_storage_values,
        }

    async def fill_transaction(self, raw: Any) -> dict[str, Any]:
        """Fill in a transaction's missing fields, and return {raw, tx}, where `raw` is
        the payload to sign. Params: [transaction].
        """
        call, tx = await fill_transaction(
            self._chain, Params(raw, 1).object(0), self._gas_cap
        )
        payload = signing_payload(tx)
        hashed_tx = replace(tx, hash=keccak256(payload))
        tx_json = transaction_json(hashed_tx, call.sender, PENDING_TX_POSITION, None)
        return {"raw": hex_data(payload), "tx": tx_json}

    async def fork_config(self, raw: Any) -> dict[str, Any]:
        """Return the active hard fork as `current` (EIP-7910). `next` and `last` are
        null, because a fork starts at a block height, so its time is not known before.
        `activationTime` is null on a node that has pruned the fork's first block.
        """
        Params(raw, 0)
        current = await self._chain.read(self._current_fork_config)
        return {"current": current, "next": None, "last": None}

    def _current_fork_config(self) -> dict[str, Any]:
        height = self._chain.head.number
        forks = [fork for fork in self._chain.forks if fork.height <= height]
        newest = forks[-1]
        activation_time: int | None = 0
        if newest.height:
            first_block = self._chain.block(newest.height)
            activation_time = first_block.header.timestamp if first_block else None
        precompiles = PRECOMPILES | (
            {} if newest.fork in PRE_OSAKA_FORKS else P256_PRECOMPILE
        )
        return {
            "activationTime": activation_time,
            "blobSchedule": self._blob_schedule(newest),
            "chainId": hex(self._chain.chain_id),
            "forkId": f"0x{self._fork_id_checksum(forks):08x}",
            "precompiles": {
                name: f"0x{address:040x}"
                for name, address in sorted(precompiles.items())
            },
            "systemContracts": SYSTEM_CONTRACTS,
        }

    def _blob_schedule(self, fork: ForkActivation) -> dict[str, int]:
        if not self._chain.supports_blobs:
            return BLOB_SCHEDULE_WHEN_DISABLED
        target, max_blobs, fraction = BlobRules.for_fork(Hardfork[fork.fork.upper()])
        return {"baseFeeUpdateFraction": fraction, "max": max_blobs, "target": target}

    def _fork_id_checksum(self, forks: Sequence[ForkActivation]) -> int:
        """Return the EIP-2124 checksum of the genesis hash and the fork heights."""
        genesis = self._chain.block(0)
        checksum = 0 if genesis is None else zlib.crc32(genesis.digest)
        for fork in forks[1:]:
            checksum = zlib.crc32(fork.height.to_bytes(8, "big"), checksum)
        return checksum

    async def get_storage_values(self, raw: Any) -> dict[str, list[str]]:
        """Read many storage slots, and return {address: [value]}. Params: [{address:
        [slot]}, block].
        """
        params = Params(raw, 2)
        slots_by_account = params.object(0)
        if not slots_by_account:
            raise invalid_params("empty request")
        if any(not isinstance(slots, list) for slots in slots_by_account.values()):
            raise invalid_params("invalid argument 0: a list of slots for each address")
        if (
            sum(len(slots) for slots in slots_by_account.values())
            > MAX_STORAGE_SLOTS_PER_REQUEST
        ):
            raise invalid_params(f"at most {MAX_STORAGE_SLOTS_PER_REQUEST} slots")
        parsed = {
            key: (
                parse_address(key, "address"),
                [parse_storage_word(s, "storage key") for s in slots],
            )
            for key, slots in slots_by_account.items()
        }
        return await self._chain.read_state(
            params.block_id(1),
            lambda view: {
                key: [f"0x{view.slot(account, slot):064x}" for slot in slots]
                for key, (account, slots) in parsed.items()
            },
        )


class ProofMethods:
    """The handler that returns proofs of transaction receipts. `chandlery verify` can
    check such a proof with only the genesis file.
    """

    def __init__(self, chain: Chain) -> None:
        self._chain = chain

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {"qbft_getReceiptProof": self.receipt_proof}

    async def receipt_proof(self, raw: Any) -> dict[str, Any] | None:
        """Return a proof of a transaction's receipt. Params: [transaction hash].

        The proof can be verified with only the genesis file, as `chandlery verify`
        does. The result is null if the transaction is not in a block.

        - `header`, `certificate`: the block's encoded header and commit certificate.
        - `changes`: the `header`, `certificate` and new `validators` of each block
          since genesis that changed the validator set.
        - `transactionIndex`: the transaction's position in the block.
        - `proof`: the Merkle proof of the receipt in the block's receipts trie.
        """
        location = await self._chain.block_containing(Params(raw, 1).hash(0))
        if location is None:
            return None
        stored_block, position = location
        nodes = await self._chain.run_blocking(
            lambda: prove_receipt(stored_block.receipts, position)
        )
        return {
            **await self._chain.run_history_read(
                lambda: self._finality_proof(stored_block.header.number)
            ),
            "transactionIndex": hex(position),
            "proof": [hex_data(node) for node in nodes],
        }

    def _finality_proof(self, number: int) -> dict[str, Any]:
        heights = validator_set_changes(self._next_validator_set_hash, number)
        changes = [self._build_proof_of_validator_change(height) for height in heights]
        return {**self._get_header_with_certificate(number), "changes": changes}

    def _next_validator_set_hash(self, number: int) -> bytes:
        """Return the hash of the validator set that signs block `number + 1`.

        This hash normally equals the `extra_data` in the header of block `number`. The
        two differ if the chain was restarted at that block after a loss of validator
        keys.
        """
        members = self._chain.validators(number)
        return (
            validator_set_hash(members)
            if members
            else self._require_header(number).extra_data
        )

    def _build_proof_of_validator_change(self, number: int) -> dict[str, Any]:
        members = self._chain.validators(number)
        if not members:
            raise server_error(f"the state after block {number} is pruned on this node")
        member_addresses = [hex_data(member) for member in members]
        return {
            **self._get_header_with_certificate(number),
            "validators": member_addresses,
        }

    def _get_header_with_certificate(self, number: int) -> dict[str, str]:
        certificate = self._chain.commit_certificate_at(number)
        if certificate is None:
            raise server_error(
                f"block {number} has no commit certificate: on a development chain "
                "nobody vouches for blocks"
            )
        header = self._require_header(number)
        return {
            "header": hex_data(header.encoded),
            "certificate": hex_data(certificate),
        }

    def _require_header(self, number: int) -> Header:
        block = self._chain.block(number)
        if block is None:
            raise server_error(f"block {number} is not on this node")
        return block.header
