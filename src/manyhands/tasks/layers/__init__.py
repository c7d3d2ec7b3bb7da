"""The layers that a run treats in a special way, and the protocols with which any layer says how it can be split.

It may import what `tasks` may.
"""
