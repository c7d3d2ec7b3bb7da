"""``manyhands launch --ssh``: one command starts the usual ``launch`` on each host, and ends them all.

The `supervisor` has a `connection` to a `keeper` on each host, also on its own. A keeper runs ``launch`` there, and
ends all that this has started when its connection closes. So no process depends on the supervisor to clean up.
"""
