"""The folder of a run: its formats, their migrations, and reading it without torch.

It may import `strategies` and the layers below that.
"""
