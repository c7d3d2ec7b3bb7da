"""A script's step: its events and states, the strategy's node, and the model as a vector.

It may import what `distribute` may.
"""
