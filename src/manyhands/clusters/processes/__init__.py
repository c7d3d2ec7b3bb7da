"""Real processes over torch.distributed. `backend` is the entrance, and `driver` runs the node of one process.

It may import the emulated hosts, but not the simulation.
"""
