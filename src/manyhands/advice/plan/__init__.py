"""Plans the training of a model on many GPUs from its shapes alone: layouts, their memory and their time.

It may import what `advice` may.
"""
