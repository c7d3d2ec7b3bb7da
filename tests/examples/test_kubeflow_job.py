"""The example of a job for Kubeflow has only fields that Kubeflow knows, and the volumes that a run needs."""

from pathlib import Path
from typing import Any

import pytest
import yaml
from kubeflow_trainer_api.models import TrainerV1alpha1TrainJob

pytestmark = pytest.mark.slow

JOB = Path(__file__).parents[2] / "examples" / "kubeflow_job.yaml"


def test_kubeflow_knows_all_fields_of_the_job() -> None:
    job: dict[str, Any] = yaml.safe_load(JOB.read_text())
    assert job["kind"] == "TrainJob"
    job["spec"]["trainer"]["resourcesPerNode"]["limits"] = {"nvidia.com/gpu": "4"}  # its model has no numbers
    read = TrainerV1alpha1TrainJob.from_dict(job)
    assert read is not None
    assert read.to_dict() == job  # it leaves out what it does not know


def test_the_job_has_shared_memory_and_one_copy_of_the_data() -> None:
    job = yaml.safe_load(JOB.read_text())["spec"]
    (replicated,) = job["runtimePatches"][0]["trainingRuntimeSpec"]["template"]["spec"]["replicatedJobs"]
    pod = replicated["template"]["spec"]["template"]["spec"]
    volumes = {volume.pop("name"): volume for volume in pod["volumes"]}
    mounted = {mount["mountPath"]: volumes[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]}
    assert mounted["/dev/shm"] == {"emptyDir": {"medium": "Memory"}}
    arguments = job["trainer"]["args"]
    assert "persistentVolumeClaim" in mounted[arguments[arguments.index("--data-dir") + 1].removesuffix("/data")]
