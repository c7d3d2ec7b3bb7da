"""Hosts that one Linux machine emulates: network namespaces, links with a limited rate, and shares of the cores.

It may import what `clusters` may.
"""
