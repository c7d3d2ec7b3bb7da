"""Kernels for single layers of convolutional networks. `mode` lets any model use them."""
