"""Kernels for single layers of convolutional networks. `mode` lets any model use them.

It may import what `kernels` may.
"""
