"""A site's side of a run. `joining` is the entrance, and all that leaves passes the `outlet`.

It may import what `sites` may.
"""
