"""Job files with which a scheduler shares out a study: each of its tasks runs the same command."""

import json
import re
import shlex
from collections.abc import Sequence
from typing import Literal

from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification

Scheduler = Literal["slurm", "kubernetes"]

MOST = 100
"""tasks to ask for; each carries out several runs if there are more"""
MOST_GPUS = 8
"""to ask for in a task, since few hosts have more; further workers share them"""
LEAST_GIB = {"slurm": 3, "kubernetes": 4}
"""the memory of a task without a GPU"""

SLURM = """#!/bin/bash
# Start it with: sbatch FILE. Each task carries out runs that no other task is working on.
# If the time runs out, start it again: the runs continue from their checkpoints.
#SBATCH --job-name=manyhands
#SBATCH --array=1-{tasks}
#SBATCH --cpus-per-task={cores}
#SBATCH --mem={gib}G
{gpus}
#SBATCH --time=4:00:00
#SBATCH --requeue
srun --cpus-per-task={cores} {command}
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
            requests: {resources}
            limits: {resources}
          volumeMounts:
            - {{name: runs, mountPath: /runs}}
      volumes:
        - name: runs
          persistentVolumeClaim: {{claimName: YOUR-SHARED-VOLUME}}
"""


def job_file(scheduler: Scheduler, command: Sequence[str], runs: Sequence[Specification]) -> str:
    """The file for a study with these runs. The ``command`` writes to a folder that all tasks share."""
    tasks, gpus = min(len(runs), MOST), max(map(_gpus_of, runs))
    cores, gib = (4 * gpus, 16 * gpus) if gpus else (2, LEAST_GIB[scheduler])
    if scheduler == "slurm":
        request = f"#SBATCH --gres=gpu:{gpus}" if gpus else "# For a GPU, print this file again with --device cuda."
        return SLURM.format(tasks=tasks, cores=cores, gib=gib, gpus=request, command=shlex.join(command))
    resources = {"cpu": str(cores), "memory": f"{gib}Gi"}
    if gpus:
        resources["nvidia.com/gpu"] = str(gpus)
    return KUBERNETES.format(
        tasks=tasks, retries=10 * tasks, resources=json.dumps(resources), command=_as_yaml(command)
    )


def _gpus_of(run: Specification) -> int:
    """How many GPUs a run asks for. A simulation uses one, and real processes one each."""
    kind, _, index = run.device.partition(":")
    has_gpu_option = run.kernels == "cuda-graph" or run.precision in ("tf32", "fp16")
    if kind != "cuda" and not (kind == "auto" and has_gpu_option):
        return 0
    if index.isdecimal():
        return int(index) + 1
    return min(run.size, MOST_GPUS) if isinstance(run.cluster, Processes) else 1


def _as_yaml(words: Sequence[str]) -> str:
    """A list in JSON that is YAML, too: YAML has no surrogate pairs, and some characters need an escape in it."""
    text = json.dumps(list(words), ensure_ascii=False)
    return re.sub("[\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff-\uffff]", lambda found: f"\\u{ord(found[0]):04x}", text)
