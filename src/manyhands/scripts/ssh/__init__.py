"""``manyhands launch --ssh``: one command runs a job on several machines, and starts it again if one is lost.

The `supervisor` loops. It gathers `machines`: a `roll_call` finds those that answer, and `seats` chooses among them.
`copying` brings their files up to date, and an `attempt` runs a job of a fixed size. Then `restarts` decides whether
another attempt follows. The job's `record` lets a later supervisor go on.

An attempt has one `connection` to a `keeper` on each machine, also on the user's. Orders, files, output and the store's
`tunnel` all pass through it. A keeper runs the usual ``launch``, and ends all that this has started when its connection
closes. So no process depends on the supervisor to clean up. Neither of them imports torch.

It may import all of `scripts` but `ranks`.
"""
