"""Images and texts in their official file formats. The catalogue, the download and the readers import no torch.

It may import what `zoo` may.
"""
