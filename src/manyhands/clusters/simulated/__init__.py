"""The simulation: all nodes run in one process under a virtual clock.

`simulation` is the entrance, and `loop` drives the nodes.

It imports no other cluster.
"""
