"""A certified chain with real tries, and nodes that serve it, for the gateway's tests.

The chain has one contract. Called with the words `first` and `count`, it returns the
sum of that range of its slots.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import astuple, replace

from aiohttp import web

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block, Log, compute_bloom_mask, decode_receipt
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.formats import header_json
from chandlery.node.rpc.methods.certified import certified_block_json
from tests.node.chain.made_chain import BUYER, SHOP, MadeChain, receipt_of
from tests.node.execution.signing import Draft

CODE = bytes.fromhex(
    "5f602035"  # the sum, and the number of slots that remain
    "5b8015601a57"  # jump to the end if none remains
    "60019003805f35015482019150600456"  # add the next slot to the sum, and repeat
    "5b505f5260205ff3"  # return the sum
)
SLOT_COUNT = 200


def sum_call(first, count):
    return {"to": hex_data(SHOP), "data": f"0x{first:064x}{count:064x}"}


class StateChain(MadeChain):
    """Each block has one transaction with one event, and may change the contract's
    slots and code.
    """

    def __init__(self, **consensus):
        super().__init__(**consensus)
        self.trie_nodes = {}
        self.slots = {}
        self.blocks = [FinalBlock.from_genesis(self.genesis)]
        self.storage_roots = [trie.EMPTY_TRIE_ROOT]
        self.codes = [CODE]
        self.grow({slot: slot + 1 for slot in range(SLOT_COUNT)})

    def _update(self, root, leaves):
        new = {}
        changes = {keccak256(key): rlp.encode(value) for key, value in leaves.items()}
        root = trie.apply_changes(self.trie_nodes.__getitem__, root, changes, new)
        self.trie_nodes |= new
        return root

    def grow(self, slots=None, next_keys=None, code=None, timestamp=None):
        """Append a block and return it."""
        self.slots |= slots or {}
        words = {k.to_bytes(32): rlp.from_int(v) for k, v in (slots or {}).items()}
        self.storage_roots.append(self._update(self.storage_roots[-1], words))
        self.codes.append(code or self.codes[-1])
        number = len(self.blocks)
        nonce = rlp.from_int(number)
        accounts = {
            SHOP: [b"\x01", b"", self.storage_roots[-1], keccak256(self.codes[-1])],
            BUYER: [nonce, b"\x01", trie.EMPTY_TRIE_ROOT, keccak256(b"")],
        }
        draft = Draft(to=SHOP, nonce=number, chain_id=self.genesis.chain_id)
        transactions = (draft.sign("alice"),)
        signers = self._keys
        self.add(receipt_of(Log(SHOP, (), number.to_bytes(32))), next_keys=next_keys)
        header = self._headers[-1] = replace(
            self._headers[-1],
            state_root=self._update(trie.EMPTY_TRIE_ROOT, accounts),
            transactions_root=trie.ordered_trie_root(transactions),
            gas_used=21_000,
            logs_bloom=compute_bloom_mask(SHOP).to_bytes(256),
            timestamp=timestamp or self._headers[-1].timestamp,
        )
        certificate = self._certificates[-1] = self.certify(header, signers).encode()
        members = ValidatorSet(self.validators(number))
        block = Block(header, transactions)
        self.blocks.append(
            FinalBlock(block, self.receipts(number), members, certificate=certificate)
        )
        return self.blocks[-1]

    def proof(self, root, key):
        load = self.trie_nodes.__getitem__
        return [*map(hex_data, trie.build_merkle_proof(load, root, keccak256(key)))]


class Pruned(Exception):
    pass


class Refused(Exception):
    pass


class FakeUpstream:
    """Serves a StateChain up to the block that it last announced.

    `lies` maps a method, or the subscription, to a function that falsifies its result.
    `errors` maps a method, or "*", to its error. While `status` is not 200, it is the
    HTTP status of every response. No request is answered while `speaks` is clear.
    """

    def __init__(self, chain, has_websocket=True):
        self.chain = chain
        self.has_websocket = has_websocket
        self.errors = {}
        self.status = 200
        self.retry_after = "0"
        self.height = len(chain.blocks) - 1
        self.oldest = 0
        self.lies = {}
        self.asked = Counter()
        self.proven_slots = []
        self.transactions = []
        self.refusals = {}
        self.speaks = asyncio.Event()
        self.speaks.set()
        self.sockets = set()
        self.websocket_request_count = 0
        self.drops_websocket_at_request = False

    async def start(self):
        app = web.Application()
        app.router.add_post("/", self._answer)
        if self.has_websocket:
            app.router.add_get("/", self._serve_websocket)
        self._runner = web.AppRunner(app, shutdown_timeout=0.1, access_log=None)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def stop(self):
        self.speaks.set()
        await self._runner.cleanup()

    async def announce(self, block):
        self.height = block.header.number
        lie = self.lies.get("certifiedBlocks", lambda true: true)
        for socket in list(self.sockets):
            with suppress(ConnectionError):
                result = lie(certified_block_json(block))
                await socket.send_json({"params": {"result": result}})

    async def _serve_websocket(self, request):
        if self.status != 200:
            return web.Response(status=self.status)
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async with asyncio.TaskGroup() as tasks:
            async for message in socket:
                tasks.create_task(self._answer_message(socket, message.json()))
            self.sockets.discard(socket)
        return socket

    async def _answer_message(self, socket, body):
        if isinstance(body, list) or body["method"] != "eth_subscribe":
            self.websocket_request_count += 1
            if self.drops_websocket_at_request or self.status != 200:
                await socket.close()
                return
            response = await self._respond(body)
        else:
            self.sockets.add(socket)
            response = {"id": body["id"], "result": "0x1"}
        with suppress(ConnectionError):
            await socket.send_json(response)

    async def _answer(self, request):
        if self.status != 200:
            headers = {"Retry-After": self.retry_after} if self.status == 429 else {}
            self.asked["refused"] += 1
            return web.Response(status=self.status, headers=headers)
        return web.json_response(await self._respond(await request.json()))

    async def _respond(self, body):
        rows = body if isinstance(body, list) else [body]
        self.asked.update(row["method"] for row in rows)
        await self.speaks.wait()
        answers = [{"id": row["id"], **self._outcome(row)} for row in rows]
        return answers if isinstance(body, list) else answers[0]

    def _outcome(self, row):
        method = row["method"]
        if error := self.errors.get(method, self.errors.get("*")):
            return {"error": error}
        try:
            result = getattr(self, method)(*row["params"])
        except Refused as refusal:
            return {"error": refusal.args[0]}
        except Pruned:
            return {"error": {"code": 4444, "message": "pruned history unavailable"}}
        except IndexError:
            return {"error": {"code": -32000, "message": "header not found"}}
        return {"result": self.lies[method](result) if method in self.lies else result}

    def _block(self, tag):
        if int(tag, 16) < self.oldest:
            raise Pruned
        if int(tag, 16) > self.height:
            raise IndexError
        return self.chain.blocks[int(tag, 16)]

    def eth_blockNumber(self):
        return hex(self.height)

    def eth_getBlockByNumber(self, tag, _):
        return header_json(self._block(tag).header)

    def qbft_getCommitCertificate(self, tag):
        return {"raw": hex_data(self._block(tag).certificate)}

    def qbft_getValidatorsByBlockNumber(self, tag):
        return [*map(hex_data, self._block(tag).validators.addresses)]

    def eth_getBlockByHash(self, digest, _):
        headers = (header_json(b.header) for b in self.chain.blocks[: self.height + 1])
        return next((header for header in headers if header["hash"] == digest), None)

    def eth_getLogs(self, criteria):
        self._block(criteria["fromBlock"])
        return []

    def eth_getRawTransactionByHash(self, _):
        return None

    def eth_getRawTransactionByBlockNumberAndIndex(self, tag, index):
        return hex_data(self._block(tag).block.transactions[int(index, 16)])

    def eth_getBlockReceipts(self, tag):
        return [
            {
                "type": hex(receipt.type),
                "status": hex(receipt.succeeded),
                "cumulativeGasUsed": hex(receipt.cumulative_gas),
                "logsBloom": hex_data(receipt.bloom),
                "logs": [
                    {"address": hex_data(at), "topics": [], "data": hex_data(data)}
                    for at, _, data in map(astuple, receipt.logs)
                ],
            }
            for receipt in map(decode_receipt, self._block(tag).receipts)
        ]

    def chandlery_getTransactionStatus(self, digest):
        for number, final in enumerate(self.chain.blocks[: self.height + 1]):
            if digest in map(hex_data, final.block.transaction_hashes()):
                return {"status": "included", "blockNumber": hex(number)}
        return {"status": "unknown", "reason": None}

    def eth_sendRawTransaction(self, raw):
        self.transactions.append(raw)
        if raw in self.refusals:
            raise Refused(self.refusals[raw])
        return hex_data(keccak256(bytes.fromhex(raw[2:])))

    def eth_getTransactionCount(self, *_):
        return hex(self.height + len(set(self.transactions)))

    def eth_getCode(self, _, tag):
        return hex_data(self.chain.codes[self._block(tag).header.number])

    def eth_getProof(self, address, keys, tag):
        header = self._block(tag).header
        root = self.chain.storage_roots[header.number]
        self.proven_slots += keys
        account = bytes.fromhex(address[2:])
        return {
            "accountProof": self.chain.proof(header.state_root, account),
            "storageProof": [
                {"key": key, "proof": self.chain.proof(root, bytes.fromhex(key[2:]))}
                for key in keys
            ],
        }

    def eth_createAccessList(self, call, tag, *_):
        self._block(tag)
        first, count = int(call["data"][2:66], 16), int(call["data"][66:], 16)
        keys = [f"0x{slot:064x}" for slot in range(first, first + count)]
        return {"accessList": [{"address": call["to"], "storageKeys": keys}]}
