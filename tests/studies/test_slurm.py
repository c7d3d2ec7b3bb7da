"""A study on a Slurm cluster of two nodes, which both run on this machine, in namespaces of their own."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder

pytestmark = [pytest.mark.slow, pytest.mark.linux]

CONFIGURATION = """
ClusterName=test
SlurmctldHost=localhost
AuthType=auth/none
CredType=cred/none
SlurmUser=root
SlurmdUser=root
StateSaveLocation={here}/state
SlurmdSpoolDir=/run/%n
SlurmctldPidFile={here}/slurmctld.pid
SlurmdPidFile={here}/%n.pid
SlurmctldLogFile={here}/slurmctld.log
SlurmdLogFile={here}/%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=0,sched_interval=1
MpiDefault=none
ReturnToService=2
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SlurmdParameters=config_overrides
NodeName=n[1-2] NodeHostname=localhost NodeAddr=127.0.0.1 Port=[17001-17002] CPUs=2 RealMemory=4000 State=UNKNOWN
PartitionName=all Nodes=n[1-2] Default=YES MaxTime=INFINITE State=UP
"""
CLUSTER = """
set -e
ip link set lo up
ip address add 10.99.0.1/32 dev lo  # names are only found if there is more than the loopback address
hostname localhost
(cat /etc/hosts; echo 127.0.0.1 n1 n2 localhost) > hosts
mount --bind hosts /etc/hosts
mount --types tmpfs none /run  # the paths of sockets must be short
mkdir state /run/n1 /run/n2
slurmctld -D > slurmctld.out 2>&1 &
sleep 1
slurmd -D -N n1 > n1.out 2>&1 &
slurmd -D -N n2 > n2.out 2>&1 &
ready() { [ "$(timeout 5 sinfo --noheader --states idle --format %D)" = 2 ]; }
until ready; do sleep 0.2; done
sbatch --output 'task-%a.txt' job.sh  # --wait would look only every half minute
while [ -n "$(squeue --noheader)" ]; do sleep 0.2; done
[ "$(squeue --noheader --states all --format %T | sort -u)" = COMPLETED ]
"""
ALONE = ["unshare", "--mount", "--net", "--pid", "--uts", "--fork", "--mount-proc", "--kill-child"]


@pytest.mark.namespaces
def test_slurm_shares_a_study_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch", "ip"))):
        pytest.skip("Slurm is not installed: apt-get install slurmctld slurmd slurm-client iproute2")
    if subprocess.run([*ALONE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this machine does not allow namespaces")
    monkeypatch.chdir(tmp_path)
    study = ["compare", "--task", "mnist-mini/logistic", "--samples", "256", "--strategy", "fedavg"]
    assert main([*study, "--epochs", "1", "--jobs", "1", "--out", "study", "--print", "slurm"]) == 0
    (tmp_path / "job.sh").write_text(capsys.readouterr().out)
    (tmp_path / "slurm.conf").write_text(CONFIGURATION.format(here=tmp_path))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"SLURM_CONF": str(tmp_path / "slurm.conf"), "PATH": path}
    done = subprocess.run([*ALONE, "bash", "-c", CLUSTER], env=environment, capture_output=True, text=True)
    said = {file.name: file.read_text() for file in tmp_path.glob("task-*.txt")}
    assert done.returncode == 0, (done.stdout, done.stderr, said)
    assert len(said) == 2
    runs = list((tmp_path / "study").glob("*/run.json"))
    assert len(runs) == 2
    assert all(RunFolder(run.parent).is_finished() for run in runs)
