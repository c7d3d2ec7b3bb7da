"""The server's side of a run at sites. `backend` is the entrance.

It may import what `sites` may.
"""
