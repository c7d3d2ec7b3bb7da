"""Computes several simulated workers or clients in one call.

It may import what `kernels` may.
"""
