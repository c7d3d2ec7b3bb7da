"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check central.py:Central --exercise central
"""

from manyhands import Strategy


class Central(Strategy):
    servers = 1

    async def server(self, node):
        async for step in node.steps():
            ...  # node.broadcast, node.gather and node.step

    async def worker(self, node):
        async for (weights,) in node.incoming(node.server):
            ...  # the gradient of node.next_batch() at these weights
