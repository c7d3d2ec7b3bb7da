"""Pages, tables and pictures of run folders. Nothing here imports torch.

It may import `trainer`'s options and the layers below these, but nothing that trains.
"""
