"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check ring.py:Ring --exercise ring
"""

from manyhands import Strategy


class Ring(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            node.step(await self.mean(node, await node.gradient(batch)))

    async def mean(self, node, vector):
        count = len(node.workers)
        left, right = (node.rank - 1) % count, (node.rank + 1) % count
        ...  # await node.send(right, chunk), and (chunk,) = await node.receive(left)
