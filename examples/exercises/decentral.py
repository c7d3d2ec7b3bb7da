"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check decentral.py:Decentral --exercise decentral
"""

from manyhands import Strategy


class Decentral(Strategy):
    async def worker(self, node):
        others = [rank for rank in node.workers if rank != node.rank]
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            ...
