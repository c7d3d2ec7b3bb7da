"""The options of a site. Nothing here imports torch."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from manyhands.bounds import Bounds, NotNegative

Shared = Literal["none", "summary", "confusion"]


@dataclass(frozen=True, kw_only=True)
class SiteOptions:
    """What a site decides by itself."""

    metrics: Shared = "summary"
    """what the server may learn about the results. summary: the losses and the task's metrics, each as one number;
    confusion: also the confusion matrix, which shows how many test samples each class has; none: nothing"""
    part: bool = False
    """the task has the data of all sites: use only the part that a simulation of the run would give to this one"""
    state: Path | None = None
    """folder for the site's state, the record of what it has sent, and the final model; default: NAME.site beside the
    invitation"""
    show: bool = False
    """only show what the server asks for, and leave"""
    wait: NotNegative = 3600.0
    """seconds without a connection after which the site gives up"""
    device: str = "auto"
    """cpu, cuda or mps; auto measures whether cpu or cuda is faster"""
    threads: Annotated[int, Bounds(least=1, most=1024)] = 1
    """threads for the computations; more are faster for large models, but round differently from a simulation"""
