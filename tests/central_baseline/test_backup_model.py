"""Runs seeded sequences of an operator's actions on real shops, and compares every
restore with a model: the orders that were acknowledged at a moment, each with the key
that opens its address. Only a damaged backup may be refused, or a moment after its end
once the shop's own data is gone, and then nothing changes.
"""

import asyncio
import os
import random
import shutil
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.backup import replay
from chandlery.central_baseline.delivery_keys import key_files
from chandlery.common.keystore import load_delivery_key
from tests.central_baseline.test_backup import Shop, central, contents, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1800)]

type Orders = dict[str, bytes]
"""The delivery key of each order, by its reference."""


@dataclass
class Model:
    root: Path
    rng: random.Random
    shop: Shop
    shops: AsyncExitStack
    orders: Orders = field(default_factory=dict)
    moments: list[tuple[Shop, float, Orders]] = field(default_factory=list)
    unproven_s: set[float] = field(default_factory=set)

    def mark(self) -> None:
        self.moments.append((self.shop, time.time(), dict(self.orders)))

    def lose_proof_of_stop(self) -> None:
        until_s = self.shop.generations[-1].until_s
        self.unproven_s |= {time_s for _, time_s, _ in self.moments if time_s > until_s}

    async def restores(self, shop: Shop, time_s: float, orders: Orders) -> bool:
        before = contents(shop.folder)
        code, output = await shop.restore(time_s)
        if code == 0:
            await self.check(shop, orders)
        else:
            assert (code, time_s in self.unproven_s) == (4, True), output
            assert not before or contents(shop.folder) == before
        return code == 0

    async def up(self) -> None:
        if not self.shop.rung.layout.is_locked():
            options = (
                () if self.shop.backup.exists() else ("--backup", self.shop.backup)
            )
            await self.shops.enter_async_context(self.shop.running(*options))

    async def down(self) -> None:
        if await asyncio.to_thread(daemon.stop_deployment, self.shop.folder):
            self.mark()

    async def buy(self) -> None:
        await self.up()
        key = (self.shop.folder / "delivery.pem").read_bytes()
        self.orders |= dict.fromkeys(await self.shop.buy(self.rng.randint(1, 4)), key)
        self.mark()

    async def rotate_key(self) -> None:
        await self.down()
        key = self.shop.folder / "delivery.pem"
        key.rename(key.with_stem(f"delivery-{len(self.moments)}"))
        load_delivery_key(key)

    async def fail_over(self) -> None:
        await self.up()
        if primary := (await self.shop.status())[1].get("primary"):
            timeline = self.shop.generations[-1].timeline
            await self.shop.rung.control("kill", component=primary, process="postgres")
            await until(lambda: self.shop.generations[-1].timeline > timeline)

    async def copy(self) -> None:
        await self.up()
        source, name = self.shop, f"shop{len(self.moments)}"
        self.shop = Shop(
            source.topology, self.root / name, self.root / f"{name}-backup"
        )
        await self.up()
        code, output = await central("copy", source.folder, "--to", self.shop.folder)
        assert code == 0, output
        await asyncio.to_thread(daemon.stop_deployment, source.folder)

    async def delete_files(self) -> None:
        await self.up()
        for path in (*key_files(self.shop.folder), self.shop.folder / "secrets.json"):
            path.unlink()
        await self.shop.archived()
        await self.down()
        shutil.rmtree(self.shop.folder)
        self.lose_proof_of_stop()
        await self.shop.restored()
        await self.check(self.shop, self.orders)

    async def restore(self) -> None:
        await self.down()
        own = [moment for moment in self.moments if moment[0] is self.shop]
        _, time_s, orders = self.rng.choice(own)
        if await self.restores(self.shop, time_s, orders):
            self.orders = dict(orders)

    async def rehearse(self, moment: tuple[Shop, float, Orders] | None = None) -> None:
        shop, time_s, orders = moment or self.rng.choice(self.moments)
        if shop.rung.layout.is_locked():
            await shop.archived()
        rehearsal = Shop(shop.topology, self.root / "rehearsal", shop.backup)
        await self.restores(rehearsal, time_s, orders)
        shutil.rmtree(rehearsal.folder)

    async def damage(self) -> None:
        """Restore the shop from a copy of its backup in which one file is damaged."""
        await self.down()
        backup = self.root / "damaged"
        shutil.copytree(self.shop.backup, backup, copy_function=os.link)
        pattern = self.rng.choice(["*.json", "keys/*", "*/wal/*", "*/base/global/*"])
        file = self.rng.choice(sorted(backup.glob(pattern)))
        content = bytearray(file.read_bytes() or b"\0")
        file.unlink()
        if self.rng.random() < 0.7:
            offset = self.rng.randrange(len(content.rstrip(b"\0")) or 1)
            content[offset] ^= 1 << self.rng.randrange(8)
            file.write_bytes(content)
        before = contents(self.shop.folder)
        code, output = await Shop(
            self.shop.topology, self.shop.folder, backup
        ).restore()
        print(f"with {file} damaged: {output}")
        if code == 0:
            self.lose_proof_of_stop()  # Only the copy of the backup has recorded it.
            await self.check(self.shop, self.orders)
        else:
            assert code == 4
            assert contents(self.shop.folder) == before
        shutil.rmtree(backup)

    async def check(self, shop: Shop, orders: Orders) -> None:
        """Read a restored database without starting its shop."""
        [node] = {*shop.folder.glob("database"), *shop.folder.glob("db1")}
        data, file = node / "data", node / "references"
        options = ("--single", f"-D{data}", f"--config_file={os.devnull}", "shop")
        sql = f"COPY (SELECT '0x' || encode(reference, 'hex') FROM orders) TO '{file}'"
        await asyncio.to_thread(replay._run, data, "postgres", *options, sql=sql)
        assert sorted(file.read_text().split()) == sorted(orders)
        file.unlink()
        assert {*orders.values()} <= {
            key.read_bytes() for key in key_files(shop.folder)
        }


SHORT = (Model.rotate_key, Model.delete_files)
RISKY = (*SHORT, Model.restore, Model.damage)
LONG = (*RISKY, *RISKY, Model.down, Model.copy, Model.rehearse, *[Model.fail_over] * 2)


@pytest.mark.parametrize(
    ("seed", "topology", "actions"),
    [
        (0, "single", SHORT),
        *(
            pytest.param(seed, topology, LONG, marks=pytest.mark.long)
            for seed, topology in enumerate(["single", "replicated"] * 3, 1)
        ),
    ],
)
async def test_restore_gives_exactly_the_acknowledged_orders_and_their_keys(
    seed, topology, actions, tmp_path_factory
):
    root, rng = tmp_path_factory.mktemp("m"), random.Random(seed)
    async with AsyncExitStack() as shops:
        model = Model(root, rng, Shop(topology, root / "shop", root / "backup"), shops)
        for action in rng.sample(actions, len(actions)):
            await model.buy()
            print(action.__name__)
            await action(model)
        await model.buy()
        assert await model.shop.orders() == model.orders.keys()
        await model.down()
        for moment in rng.sample(model.moments, len(actions)):
            await model.rehearse(moment)
    shutil.rmtree(root)
