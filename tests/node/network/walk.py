"""A seeded random walk through the life of a network's operator, on real processes.

The seed fixes the steps, but not their timing. Only one node at a time has lost data,
so a walk stays within the fault model. That node stays down during the following steps,
until a step needs all nodes.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from chandlery.common.jsonrpc import RpcResponseError
from chandlery.common.keystore import uncompressed_public_key
from chandlery.common.ports import find_free_ports
from chandlery.node import config
from chandlery.node.execution.reference.store import FLUSH_THRESHOLD_BLOCKS
from chandlery.node.primitives.keccak import keccak256
from chandlery.shop_contract.artifact import (
    decode_event,
    decode_return_value,
    encode_call,
    event_topic,
)
from chandlery.shop_contract.deploy import (
    InitialShopState,
    deploy_shop,
    write_shop_json,
)
from chandlery.shop_contract.keys import (
    decrypt_delivery_address,
    encrypt_delivery_address,
    load_demo_accounts,
    load_or_make_delivery_key,
)
from chandlery.shop_contract.rules.catalogue import default_catalogue
from tests.node.network.operated import (
    DEADLINE_S,
    Network,
    Node,
    Server,
    must,
    run,
    until,
)

PRUNED = 4444
MAX_NODES = 5


class Customer:
    """Sends transactions from a funded account."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.account = load_demo_accounts(network.directory / "accounts.json")[0]
        self._nonce = 0

    def send(self, node: Node, to: str, data: bytes = b"", value: int = 0) -> Any:
        """Send a transaction, and return its receipt."""
        fields: Any = {"to": to, "data": data, "value": value, "nonce": self._nonce}
        fields |= {"chainId": 7101, "gas": 500_000, "gasPrice": 10**11}
        raw = self.account.sign_transaction(fields).raw_transaction.to_0x_hex()
        receipt = node.call("eth_sendRawTransactionSync", raw, 60_000)
        assert receipt["status"] == "0x1"
        self._nonce += 1
        return receipt

    def make_blocks_until_pruned(self, height: int, pruning: Sequence[Node]) -> None:
        node, end = self.network.newest(), height + config.MIN_RETAINED_BLOCKS + 16
        if any(one.call("qbft_status")["executor"] == "pyevm" for one in pruning):
            end += FLUSH_THRESHOLD_BLOCKS  # Pruning waits until the state is on disk.
        while int(self.send(node, self.account.address)["blockNumber"], 16) < end:
            pass
        until(lambda: all(one.oldest() > height for one in pruning), "nodes prune")


class Shop(Customer):
    """A deployed shop, and the receipts of its orders. One account buys and ships."""

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        owner = load_demo_accounts(network.directory / "accounts.json")[1]
        self._key = load_or_make_delivery_key(network.directory / "delivery.pem")
        self._public_key, staff = (
            uncompressed_public_key(self._key.public_key()),
            (self.account.address,),
        )
        opening = InitialShopState(default_catalogue(), staff, staff, self._public_key)
        deployment = deploy_shop(network.nodes[0], owner, opening, print, DEADLINE_S)  # type: ignore[arg-type]
        write_shop_json(network.directory, deployment)
        self.address = deployment.address
        self._context = bytes.fromhex(self.address[2:] + self.account.address[2:])
        self.receipts: list[Any] = []

    def sealed(self, address: str) -> bytes:
        return encrypt_delivery_address(address, self._public_key, self._context)

    def order(self) -> None:
        number = len(self.receipts) + 1
        sku = list(default_catalogue().skus.values())[number]
        design = sku.design.shape, sku.design.size, sku.design.scent
        envelope = self.sealed(f"{number} Wick Lane")
        data = encode_call(
            "place", *design, 1, sku.price, number.to_bytes(32), envelope
        )
        self.receipts.append(
            self.send(self.network.newest(), self.address, data, sku.price)
        )

    def ship_all(self) -> None:
        for number in range(1, len(self.receipts) + 1):
            node = self.network.nodes[number % len(self.network.nodes)]
            for step in ("mould", "ship"):
                self.send(node, self.address, encode_call(step, number))

    def read(self, server: Server, block: str, function: str, *arguments: int) -> Any:
        request = {
            "to": self.address,
            "data": f"0x{encode_call(function, *arguments).hex()}",
        }
        return decode_return_value(
            function, bytes.fromhex(server.call("eth_call", request, block)[2:])
        )

    def assert_addresses_readable(self, node: Node) -> None:
        """Read every delivery address as the storefront does."""
        logged = {}
        entries = None
        while entries is None:  # The node may prune further between the two requests.
            oldest = hex(node.oldest())
            with unless_pruned(node, oldest):
                query = {"address": self.address, "fromBlock": oldest}
                entries = node.call("eth_getLogs", query)
        for entry in entries:
            topics = [bytes.fromhex(topic[2:]) for topic in entry["topics"]]
            event = decode_event(topics, bytes.fromhex(entry["data"][2:]))
            values = event[1].values() if event else ()
            logged |= {keccak256(v): v for v in values if isinstance(v, bytes)}
        for number in range(1, len(self.receipts) + 1):
            digest = self.read(node, "latest", "order", number)["delivery_digest"]
            envelope = logged.get(digest) or bytes.fromhex(
                node.call("chandlery_getPreimage", f"0x{digest.hex()}")[2:]
            )
            assert (
                decrypt_delivery_address(envelope, self._key, self._context)
                == f"{number} Wick Lane"
            )

    def assert_history_complete_or_refused(self, node: Node) -> None:
        """Query the logs, receipts and state at the block of every order."""
        names = [receipt["transactionHash"] for receipt in self.receipts]
        placed = {
            "address": self.address,
            "topics": [f"0x{event_topic('OrderPlaced').hex()}"],
        }
        for at, receipt in enumerate(self.receipts):
            block = receipt["blockNumber"]
            with unless_pruned(node, block):
                logs = node.call("eth_getLogs", {**placed, "fromBlock": block})
                assert [entry["transactionHash"] for entry in logs] == names[at:]
            with unless_pruned(node, block):
                assert receipt in node.call("eth_getBlockReceipts", block)
            with unless_pruned(node, block):
                # A node cannot distinguish a pruned transaction from an unknown one.
                found = node.call("eth_getTransactionReceipt", names[at])
                assert found == receipt or (
                    not found and int(block, 16) < node.oldest()
                )
            with suppress(RpcResponseError):  # Only some nodes have old states.
                assert self.read(node, block, "order_count") == at + 1


@contextmanager
def unless_pruned(node: Node, block: str) -> Iterator[None]:
    """Accept the error for pruned history, but only below the node's oldest block."""
    try:
        yield
    except RpcResponseError as error:
        if error.code != PRUNED or int(block, 16) >= node.oldest():
            raise


class Walk:
    """The steps of a walk, and the checks at its end."""

    def __init__(self, network: Network, random: Random) -> None:
        self.network, self.random = network, random
        if random.random() < 0.2:
            random.choice(network.nodes).configure({"executor.kind": "pyevm"})
        network.start()
        self.shop = Shop(network)
        self._repair: Callable[[], object] | None = None
        for node in network.nodes:
            node.back_up()
        if len(network.nodes) < 4:
            self.change_validators()

    def take(self, count: int) -> None:
        """Take `count` random steps besides those that every walk has."""
        losses = [
            self.lose_disk,
            self.lose_folder,
            self.lose_all_but_key,
            self.copy_back,
        ]
        others = [self.kill, self.power_cut, self.restore, self.back_up, self.join]
        others += [self.link_folders, self.change_validators]
        steps = [self.prune, self.change_validators, self.random.choice(losses)]
        steps += self.random.choices([*losses, *others], k=count)
        self.random.shuffle(steps)
        for step in steps:
            self.shop.order()
            print(f"--- {step.__name__}", flush=True)
            step()
        self.shop.order()

    def check(self) -> None:
        self.heal()
        for node in self.network.nodes:
            self.shop.assert_addresses_readable(node)
            self.shop.assert_history_complete_or_refused(node)
            assert (node.directory / "shop.json").exists()
        self.shop.ship_all()
        self._check_gateway()
        self.network.assert_healthy()

    def _check_gateway(self) -> None:
        directory, [port] = self.network.directory, find_free_ports(1)
        words = ("gateway", "--trust", directory / "genesis.json", "--port", port)
        node = self.random.choice(self.network.nodes)
        gateway = Server(
            f"http://127.0.0.1:{port}",
            directory.with_name("gateway.log"),
            *words,
            "--node",
            node.url,
        )
        gateway.start()
        try:
            gateway.reach(self.network.newest().height())
            assert self.shop.read(gateway, "latest", "order_count") == len(
                self.shop.receipts
            )
        finally:
            gateway.kill()

    def heal(self) -> None:
        """Repair the node that is down, and wait until all nodes take part again."""
        if self._repair:
            self._repair()
        self._repair = None
        self.network.start()
        height = self.network.newest().height()
        for node in self.network.nodes:
            until(partial(self._catches_up, node, height), f"{node.directory} syncs")
        self.network.assert_healthy()

    def _catches_up(self, node: Node, height: int) -> bool:
        if node.head() >= height:
            return True
        if node.needs_snapshot():
            node.kill()
            self._restore_from_peer(node)
            node.start()
        return False

    def _restore_from_peer(self, node: Node) -> None:
        newest = self.network.newest().directory
        self.network.follow("Blocks that all peers have pruned", [node], NEWEST=newest)

    def _restore_backup(self, node: Node, backup: Path) -> None:
        """Restore a backup, or take the next step if it is refused as too old."""
        before = node.stored_heights()
        code = run("restore", node.directory, backup)
        assert code in (0, 3)
        if code:
            self._restore_from_peer(node)
        assert node.stored_heights() >= before

    def kill(self) -> Node:
        self.heal()
        node = self.random.choice(self.network.nodes)
        print(f"killing {node.directory.name}")
        node.kill()
        return node

    def link_folders(self) -> None:
        """Move a node's data to another disk, and restore a backup over it."""
        node, disk = self.kill(), self._spare_folder()
        disk.mkdir()
        for folder in (node.directory / "blocks", node.directory / "state"):
            if not folder.is_symlink():
                folder.symlink_to(folder.rename(disk / folder.name))
        self._repair = partial(self._restore_backup, node, node.backup)

    def power_cut(self) -> None:
        running = self.network.running()
        self.network.close()
        for node in running:
            node.start()

    def restore(self) -> None:
        """Restore an undamaged node from the backup of any node."""
        node, source = self.kill(), self.random.choice(self.network.nodes)
        self._repair = partial(self._restore_backup, node, source.backup)

    def lose_disk(self) -> None:
        node = self.kill()
        shutil.rmtree(node.directory)
        self._repair = partial(self._restore_backup, node, node.backup)

    def lose_folder(self) -> None:
        node = self.kill()
        folder = node.directory / self.random.choice(["blocks", "state"])
        shutil.rmtree(disk := folder.resolve())
        if folder.is_symlink():
            disk.mkdir()  # The operator mounts a new disk.
        download = partial(self.network.follow, "Blocks, without a backup", [node])
        restore = partial(self._restore_backup, node, node.backup)
        self._repair = self.random.choice([download, restore])

    def lose_all_but_key(self) -> None:
        node = self.kill()
        kept = node.directory.rename(self._spare_folder())

        def rejoin() -> None:
            self.network.follow(
                "Everything but the key", [node], KEY_FILE=kept / "key.json"
            )
            node.url = Node(node.directory).url
            for other in self.network.running():
                must("peers", "allow", node.directory, other.address)

        self._repair = rejoin

    def copy_back(self) -> None:
        """Replace a node's directory with a copy from before its latest votes."""
        node = self.kill()
        copy = shutil.copytree(node.directory, self._spare_folder())
        self.heal()
        node.kill()
        shutil.rmtree(node.directory)
        copy.rename(node.directory)
        self._repair = partial(
            self.network.follow, "The safety log, or its latest votes", [node]
        )

    def _spare_folder(self) -> Path:
        return self.network.directory.with_name(f"copy{len(self.shop.receipts)}")

    def back_up(self) -> None:
        for node in self.network.running():
            node.back_up(*self.random.choice([(), ("--blocks", 1)]))

    def join(self) -> None:
        self.heal()
        if len(self.network.nodes) < MAX_NODES:
            source = self.random.choice(self.network.nodes)
            source.back_up("--blocks", 1)
            self.network.join(*self.random.choice([(), ("--snapshot", source.backup)]))
            self.heal()
            for node in self.network.nodes:  # The backups lack the new invitation.
                node.back_up()

    def change_validators(self) -> None:
        self.heal()
        validators = self.network.validators()
        if len(validators) == MAX_NODES:
            self.network.vote_out(self.random.choice(validators).address)
            return
        if validators == self.network.nodes:
            self.join()
        self.network.vote_in(next(n for n in self.network.nodes if n not in validators))

    def prune(self) -> None:
        """Make all running nodes, or all but one, prune everything that happened."""
        running = self.network.running()
        pruning = self.random.sample(
            running, len(running) - self.random.choice([0, 0, 1])
        )
        for node in pruning:
            node.restart_pruning()
        self.shop.make_blocks_until_pruned(self.network.newest().height(), pruning)
