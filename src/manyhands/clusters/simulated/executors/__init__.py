"""Computes the real gradients of simulated nodes, on this machine's cores. No result depends on how.

It may import what `simulated` may.
"""
