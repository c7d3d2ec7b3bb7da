"""Settles the options that say ``auto``: the device, the precision, the kernels and the strategy.

It may import what `trainer` may.
"""
