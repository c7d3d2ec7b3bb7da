"""Computes the gradients of simulated workers on a Ray cluster.

Of the plug-ins, it may import `zoo` and `tabular`.
"""
