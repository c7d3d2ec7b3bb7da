"""How long computing and communication take on simulated devices and networks.

It may import what `simulated` may.
"""
