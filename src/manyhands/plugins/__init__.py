"""What plugs into a run. The core finds each plug-in by its name, and imports it only when a run needs it.

It may import `clusters` and the layers below that.
"""
