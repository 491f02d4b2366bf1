"""Tests that every read method sees one head, although blocks arrive while it runs."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from chandlery.node.config import RpcConfig
from chandlery.node.rpc.service import RpcService
from tests.contract_testing.devchain.asking import Asked, dev_chain
from tools.cluster import Cluster

EMIT_LOG = "0x5f5fa0"
ACCOUNT = "0x" + "77" * 20
STATEFUL_METHODS = {
    "eth_sendRawTransaction",
    "eth_sendRawTransactionSync",
    "eth_newFilter",
    "eth_newBlockFilter",
    "eth_newPendingTransactionFilter",
    "eth_getFilterChanges",
    "eth_uninstallFilter",
}


def read_requests(receipt, log_filter):
    """Return the method and the parameters of a request for each read method."""
    sender = receipt["from"]
    call = {"from": sender, "to": ACCOUNT}
    groups = {
        """chandlery_publicNodes debug_getBadBlocks eth_accounts eth_baseFee
        eth_blobBaseFee eth_blockNumber eth_capabilities eth_chainId eth_coinbase
        eth_config eth_gasPrice eth_hashrate eth_maxPriorityFeePerGas eth_mining
        eth_networkId eth_protocolVersion eth_syncing net_listening net_peerCount
        net_version parity_pendingTransactions qbft_getEvidence qbft_getSignerMetrics
        qbft_status rpc_modules txpool_besuPendingTransactions txpool_content
        txpool_inspect txpool_status web3_clientVersion""": [],
        """chandlery_getPreimage chandlery_getTransactionStatus debug_getRawTransaction
        debug_traceTransaction eth_getRawTransactionByHash eth_getTransactionByHash
        eth_getTransactionReceipt qbft_getReceiptProof trace_transaction
        web3_sha3""": [receipt["transactionHash"]],
        """debug_traceBlockByHash eth_getBlockByHash eth_getBlockTransactionCountByHash
        eth_getUncleCountByBlockHash""": [receipt["blockHash"]],
        """eth_getRawTransactionByBlockHashAndIndex eth_getUncleByBlockHashAndIndex
        eth_getTransactionByBlockHashAndIndex""": [receipt["blockHash"], "0x0"],
        """debug_getRawBlock debug_getRawHeader debug_getRawReceipts
        debug_traceBlockByNumber eth_getBlockByNumber eth_getBlockReceipts
        eth_getBlockTransactionCountByNumber eth_getUncleCountByBlockNumber
        qbft_getCommitCertificate qbft_getValidatorsByBlockNumber
        trace_block""": ["latest"],
        """eth_getRawTransactionByBlockNumberAndIndex eth_getUncleByBlockNumberAndIndex
        eth_getTransactionByBlockNumberAndIndex""": ["latest", "0x0"],
        """eth_getAccount eth_getAccountInfo eth_getBalance eth_getCode
        eth_getTransactionCount""": [sender, "latest"],
        """debug_traceCall eth_call eth_createAccessList
        eth_estimateGas""": [call, "latest"],
        "eth_feeHistory": ["0x2", "latest", [50]],
        "eth_fillTransaction": [{**call, "nonce": "0x0"}],
        "eth_getFilterLogs": [log_filter],
        "eth_getProof": [sender, [], "latest"],
        "eth_getStorageAt": [sender, "0x0", "latest"],
        "eth_getStorageValues": [{sender: ["0x0"]}, "latest"],
        "eth_simulateV1": [{"blockStateCalls": [{"calls": [call]}]}, "latest"],
        "qbft_getSignerMetrics": ["latest", "pending"],
        "trace_get": [receipt["transactionHash"], []],
        "trace_replayBlockTransactions": ["latest", ["trace"]],
        "trace_replayTransaction": [receipt["transactionHash"], ["trace"]],
        "txpool_contentFrom": [sender],
    }
    requests = [
        (name, params) for names, params in groups.items() for name in names.split()
    ]
    for bounds in (
        {"fromBlock": "latest"},
        {"fromBlock": "latest", "toBlock": "latest"},
        {"fromBlock": "finalized", "toBlock": "safe"},
        {"fromBlock": "latest", "toBlock": "pending"},
    ):
        requests += [("eth_getLogs", [bounds]), ("trace_filter", [bounds])]
    return [*requests, ("eth_getLogs", [{"fromBlock": "0x0", "toBlock": "latest"}])]


async def ask_while_mining(ask, method, params):
    """Mine a block wherever the request may wait. Return its response, and the
    responses that each of those heads gives when no block arrives.
    """
    is_mining = False

    async def respond():
        try:
            return await ask(method, *params)
        except Asked as error:
            return error.args

    async def mine():
        nonlocal is_mining
        if not is_mining:
            is_mining = True
            await ask.send(data=EMIT_LOG, gas="0x20000")
            expected.append(await respond())
            is_mining = False

    def between_blocks(wait):
        async def run(*arguments):
            await mine()
            result = await wait(*arguments)
            await mine()
            return result

        return run

    expected = [await respond()]
    chain = ask.node.chain
    with pytest.MonkeyPatch.context() as patch:
        for name in ("read", "run_blocking", "pending_block"):
            patch.setattr(chain, name, between_blocks(getattr(chain, name)))
        return await respond(), expected


@pytest.mark.slow
async def test_every_read_method_answers_for_one_head_on_the_dev_chain():
    async with dev_chain(executor="auto") as ask:
        receipt = await ask.send(data=EMIT_LOG)
        log_filter = await ask("eth_newFilter", {"fromBlock": "latest"})
        requests = read_requests(receipt, log_filter)
        methods = RpcService(ask.node.chain, RpcConfig()).dispatcher.method_names
        assert {method for method, _ in requests} == methods - STATEFUL_METHODS
        for method, params in requests:
            await ask(method, *params)
        pending_proof = ("eth_getProof", [ACCOUNT, [], "pending"])
        inconsistent = []
        for method, params in (*requests, pending_proof):
            response, expected = await ask_while_mining(ask, method, params)
            # The status contains clock readings.
            if response not in expected and method != "qbft_status":
                inconsistent.append((method, params))
        assert inconsistent == []


@pytest.mark.system
def test_every_read_method_succeeds_while_a_validator_makes_blocks(tmp_path, request):
    cluster = Cluster(tmp_path / "net", validators=1)
    request.addfinalizer(cluster.stop_all_nodes)
    finished = Event()

    def send(nonce):
        fields = {"data": EMIT_LOG, "gas": 100_000}
        raw = cluster.sign_transaction(cluster.accounts[0], fields, nonce)
        return cluster.call_node_rpc(0, "eth_sendRawTransactionSync", "0x" + raw.hex())

    def keep_sending():
        nonce = 1
        while not finished.is_set():
            send(nonce)
            nonce += 1

    log_filter = cluster.call_node_rpc(0, "eth_newFilter", {"fromBlock": "latest"})
    requests = read_requests(send(0), log_filter)
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(keep_sending)
        try:
            while cluster.node_height(0) < 50 and not sending.done():
                for method, params in requests:
                    cluster.call_node_rpc(0, method, *params)
        finally:
            finished.set()
        sending.result()
