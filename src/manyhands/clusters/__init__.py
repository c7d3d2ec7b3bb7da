"""Where nodes run: in a simulation, as real processes, or on emulated hosts.

It may import `trainer` and the layers below that.
"""
