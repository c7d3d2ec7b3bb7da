"""All that serves those who keep their own training loop.

| folder | what it has |
|---|---|
| `ranks/` | what ``launch`` installs in each process of a script: safe saves, and the comparison of the ranks |
| `ssh/` | ``launch --ssh``, which starts ``launch`` on other machines |
| `launch/` | ``launch`` on one host: it joins the job, checks it, and runs torchrun's agent |
| `drop_in/` | `distribute` behind the interface of DDP, for a script that is not changed |
| `distribute/` | a strategy in a script's own loop |
| `stalls/` | the notice about a rank that hangs |
| `job/` | what all of these share: a process's place in the job, the store and the project's files |

It may import `clusters` and the layers below that. Each folder says which of the others it may import.
"""
