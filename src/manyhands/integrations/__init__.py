"""`distribute` in libraries that own the training loop. Each module imports its library; this package imports none.

It may import `scripts` and the layers below that.
"""
