"""An NVFlare job that repeats a run at real sites, and what each participant decides by itself.

Nothing here imports NVFlare.
"""

import re
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Self

from manyhands.plugins.sites import checks
from manyhands.plugins.sites.options import Delta, SharedOrAuto, SiteOptions
from manyhands.runs.folder import RunFolder, disk_errors
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.specification import Specification
from manyhands.utils.bounds import Bounds, Count, Positive, Whole
from manyhands.utils.config.json_files import Json, make, read_json
from manyhands.utils.config.values import Value, family_of
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import file_of
from manyhands.utils.user_code.own_files import load_class

TASK = "manyhands"
"""NVFlare's name for what a site does"""
SERVER = "server"
"""NVFlare's name for the server"""
JOB = "manyhands-job.json"
"""in the job's folder ``config``"""
SETTINGS = "manyhands.json"
"""in a participant's folder ``local``, which no job can change"""
ACCOUNT = "_privacy"
"""the folder of a site's account, beside those of its jobs. No job can have this name"""
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,62}", re.ASCII)


@dataclass(frozen=True, kw_only=True)
class SubmittedJob:
    """What the submitter decides. It names no file and no code."""

    name: str
    """of the folders in which the participants keep the run; a job with the same name continues it"""
    sites: list[str]
    """NVFlare's names of the clients, by rank"""
    options: dict[str, Any]
    """see `checks.job_of`"""
    quorum: Whole = 0
    keep_quorum: bool = False
    timeout: Positive = Sites.timeout

    def __post_init__(self) -> None:
        for name in (self.name, *self.sites):
            if not _NAME.fullmatch(name):
                raise UserError(f"{name!r:.70} cannot be a name in NVFlare: use letters, digits, '-', '_' and '.'")
        if len({SERVER, *map(str.lower, self.sites)}) <= len(self.sites):
            raise UserError(f"the sites need different names, and none can be '{SERVER}'")
        if self.quorum > len(self.sites):
            raise UserError(f"a quorum of {self.quorum} is more than the {len(self.sites)} sites")

    @property
    def least_sites(self) -> int:
        """The number of sites below which the job neither starts nor goes on."""
        return self.quorum or len(self.sites)

    def specification(self) -> Specification:
        """Raises UserError if sites cannot do the run."""
        specification = checks.read_job(self.options)
        if specification.size != len(self.sites):
            raise UserError(f"the run has {specification.size} workers, so name as many sites, not {len(self.sites)}")
        return replace(
            specification, cluster=Sites(quorum=self.quorum, keep_quorum=self.keep_quorum, timeout=self.timeout)
        )

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Read a job from its folder ``config``. Raises UserError if it is damaged."""
        job: Self = _made(cls, read_json(folder / JOB), folder / JOB)
        return job

    def write(self, folder: Path) -> None:
        """Write the job into a new folder, as ``nvflare job submit`` takes it."""
        checks.fewest_sites(self.specification())
        controller = {"id": TASK, "path": "manyhands.nvflare.server.SitesController"}
        executor = {"tasks": [TASK], "executor": {"path": "manyhands.nvflare.site.SiteExecutor"}}
        meta = {"name": self.name, "min_clients": self.least_sites, "deploy_map": {"app": [SERVER, *self.sites]}}
        written = RunFolder.create(folder, {})
        with disk_errors(folder):
            (folder / "app" / "config").mkdir(parents=True)
        written.write_json(f"app/config/{JOB}", asdict(self))
        written.write_json("app/config/config_fed_server.json", {"format_version": 2, "workflows": [controller]})
        written.write_json("app/config/config_fed_client.json", {"format_version": 2, "executors": [executor]})
        written.write_json("meta.json", meta)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What a participant decides, as with ``manyhands join``. The server uses only the first two."""

    task: str
    """the model, at a site with its data"""
    code: list[str] = field(default_factory=list)
    """classes of its own that the run may use, each as FILE.py:NAME"""
    metrics: SharedOrAuto = SiteOptions.metrics
    part: bool = SiteOptions.part
    job: str = SiteOptions.job
    min_sites: Count = SiteOptions.min_sites
    max_epsilon: Positive | None = SiteOptions.max_epsilon
    delta: Delta = SiteOptions.delta
    device: str = SiteOptions.device
    threads: Annotated[int, Bounds(least=1, most=1024)] = SiteOptions.threads

    def options(self, state: Path) -> SiteOptions:
        """The options of a site that keeps its files in the folder ``state``."""
        chosen = {name: value for name, value in vars(self).items() if name not in ("task", "code")}
        return SiteOptions(**chosen, state=state, account=state.with_name(ACCOUNT))

    @classmethod
    def load(cls, folder: Path, participant: str) -> Self:
        """Read the settings of a participant from its folder ``local``, and run their ``code``.

        The participant's Python files may be in that folder too.
        """
        file = folder / SETTINGS
        advice = f'write {{"{participant}": {{"task": "mine.py:task"}}}} into it'
        content = read_json(file, missing=f": {advice}")
        if participant not in content:
            raise UserError(f"{file} has nothing for {participant}: {advice}")
        settings: Self = _made(cls, content[participant], file)
        for name in settings.code:
            if not file_of(name):
                raise UserError(f"{file} cannot be used: code takes FILE.py:NAME, not {name!r:.60}")
            found = load_class(str(folder / name), Value, "class")
            family_of(found).add(found)
        return replace(settings, task=str(folder / settings.task)) if file_of(settings.task) else settings


def _made(kind: type, content: Json, file: Path) -> Any:
    try:
        return make(kind, content, "it")
    except UserError as error:
        raise UserError(f"{file} cannot be used: {error}") from None
