"""``manyhands launch --balance``: the ranks of an unchanged DDP script divide each batch by their speeds.

It may import what `drop_in` may.
"""
