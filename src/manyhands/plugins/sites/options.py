"""The options of a site. Nothing here imports torch."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal, TypeAlias

from manyhands.utils.bounds import Bounds, Count, NotNegative, Positive, check_bounds

Shared = Literal["none", "summary", "confusion"]
SharedOrAuto = Literal["auto", "none", "summary", "confusion"]
Delta: TypeAlias = Annotated[float, Bounds(above=0, below=1)]


@dataclass(frozen=True, kw_only=True)
class SiteOptions:
    """The options that a site chooses for itself."""

    metrics: SharedOrAuto = "auto"
    """what the server may learn about the results. summary: the losses and the task's metrics, each as one number;
    confusion: also the confusion matrix, which shows how many test samples each class has; none: nothing; auto: none
    if the job uses DP-SGD, and otherwise summary"""
    part: bool = False
    """use only the part of the task's data that a simulation of the run would give to this site. Choose this if the
    task has the data of all sites"""
    state: Path | None = None
    """folder for the site's state, the record of what it has sent, and the final model; default: NAME.site beside the
    invitation"""
    show: bool = False
    """only show what the server asks for and all that this site would send, and leave"""
    job: str = ""
    """accept only the job for which --show has printed this code, and send the words of your table that it has shown;
    default: the first job that the server offers"""
    any_job: bool = False
    """if the server stops this job and starts another, take that too, provided that it meets this site's policy"""
    min_sites: Count = 1
    """refuse a job unless the server promises that each round combines the updates of this many sites"""
    max_epsilon: Positive | None = None
    """refuse a job unless it uses DP-SGD, and keeps the ε of all such jobs in this site's account within this value"""
    delta: Delta = 1e-5
    """the δ of --max-epsilon"""
    account: Path | None = None
    """folder for the account of the privacy that this site has spent; default: privacy in the folder of its state"""
    wait: NotNegative = 3600.0
    """seconds without a connection after which the site gives up"""
    device: str = "auto"
    """cpu, cuda or mps; auto measures whether cpu or cuda is faster"""
    threads: Annotated[int, Bounds(least=1, most=1024)] = 1
    """threads for the computations; more are faster for large models, but round differently from a simulation"""

    def __post_init__(self) -> None:
        check_bounds(self, "--")
