"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check averaging.py:Averaging --exercise averaging
"""

from manyhands import Strategy


class Averaging(Strategy):
    servers = 1

    async def server(self, node):
        async for number in node.rounds():
            ...  # node.samples_of(client) is the size of a client

    async def worker(self, node):
        async for (weights,) in node.incoming(node.server):
            ...  # await node.train(node.local_batches(epochs=1))
