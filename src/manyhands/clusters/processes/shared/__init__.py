"""Shared memory between the CPU processes of one machine, where sockets and their threads would take the cores.

| file | what it has |
|---|---|
| `segment.py` | the test whether some ranks share a machine; their memory and semaphores; waits that notice a death |
| `group.py` | collective operations, which stand in for those of a group of Gloo |
| `mailbox.py` | messages |

A process reads what another has written only after it has acquired a semaphore that the writer has released since. So
the order of memory operations is the system's concern, also on ARM.
`wire.py` and `exchanges.py` choose between these paths and Gloo.

It may import what `processes` may.
"""
