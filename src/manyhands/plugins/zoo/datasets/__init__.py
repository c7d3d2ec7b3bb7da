"""Image datasets in their official file formats: catalogue, download, readers. Nothing here imports torch.

It may import what `zoo` may.
"""
