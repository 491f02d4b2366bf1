"""In-memory fake databases."""

import asyncio
from typing import Any

from chandlery.central_baseline.db.database import Database, DatabaseUnavailable


class Node(Database):
    """A fake database with a WAL position and an empty, versioned catalogue. It does
    not respond if the position is None.
    """

    def __init__(
        self, position: int | None, standby: bool = True, version: int = 0
    ) -> None:
        super().__init__("postgresql://nowhere", 1, "node")
        self.position = position
        self.standby = standby
        self.version = version
        self.asked = 0

    async def read(self, sql: str, *values: Any) -> list[Any]:
        await asyncio.sleep(0)
        self.asked += 1
        if self.position is None:
            raise DatabaseUnavailable("down")
        return [
            {
                "position": self.position,
                "standby": self.standby,
                "catalogue_version": self.version,
                "paused": False,
                "names": None,
                "skus": None,
                "newest": [],
            }
        ]
