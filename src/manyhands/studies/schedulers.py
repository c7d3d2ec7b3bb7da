"""Job files with which a scheduler shares out a study: each of its tasks runs the same command."""

import json
import re
import shlex
from collections.abc import Sequence
from typing import Literal

Scheduler = Literal["slurm", "kubernetes"]

MOST = 100
"""tasks to ask for; each carries out several runs if there are more"""

SLURM = """#!/bin/bash
# Start it with: sbatch FILE. Each task carries out runs that no other task is working on.
# If the time runs out, start it again: the runs continue from their checkpoints.
#SBATCH --job-name=manyhands
#SBATCH --array=1-{tasks}
#SBATCH --cpus-per-task=2
#SBATCH --mem=3G
#SBATCH --time=4:00:00
#SBATCH --requeue
srun {command}
"""

KUBERNETES = """# Start it with: kubectl create -f FILE. Each pod carries out runs that no other pod is working on.
# The volume must be ReadWriteMany.
apiVersion: batch/v1
kind: Job
metadata:
  generateName: manyhands-
spec:
  completionMode: Indexed
  completions: {tasks}
  parallelism: {tasks}
  backoffLimit: {retries}
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: manyhands
          image: YOUR-IMAGE-WITH-MANYHANDS
          command: {command}
          resources:
            requests: {{cpu: "2", memory: 4Gi}}
            limits: {{cpu: "2", memory: 4Gi}}
          volumeMounts:
            - {{name: runs, mountPath: /runs}}
      volumes:
        - name: runs
          persistentVolumeClaim: {{claimName: YOUR-SHARED-VOLUME}}
"""


def job_file(scheduler: Scheduler, command: Sequence[str], runs: int) -> str:
    """The file for a study with so many runs. The ``command`` writes to a folder that all tasks share."""
    tasks = min(runs, MOST)
    if scheduler == "slurm":
        return SLURM.format(tasks=tasks, command=shlex.join(command))
    return KUBERNETES.format(tasks=tasks, retries=10 * tasks, command=_as_yaml(command))


def _as_yaml(words: Sequence[str]) -> str:
    """A list in JSON that is YAML, too: YAML has no surrogate pairs, and some characters need an escape in it."""
    text = json.dumps(list(words), ensure_ascii=False)
    return re.sub("[\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff-\uffff]", lambda found: f"\\u{ord(found[0]):04x}", text)
