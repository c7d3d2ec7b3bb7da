"""``manyhands nvflare``: write an NVFlare job that repeats a run at real sites."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands.cli.parser.flags import AsJson, parse
from manyhands.trainer.options.cluster import Sites
from manyhands.utils.bounds import Positive, Whole
from manyhands.utils.errors import UserError

DESCRIPTION = """Write an NVFlare job that repeats a run, such as a simulation, at real sites.

The job has the run's options, and no code. The server and each site name their own task in the file manyhands.json, in
the folder local of their NVFlare workspace."""


@dataclass(frozen=True, kw_only=True)
class NVFlare:
    """The options of ``manyhands nvflare``."""

    examples = ("manyhands nvflare runs/simulated --sites north south --out trial",)

    run: Path
    """folder of the run"""
    sites: tuple[str, ...] = ()
    """NVFlare's names of the clients, one for each worker, in their order"""
    out: Path = Path("job")
    """new folder for the job, which gets its name"""
    quorum: Whole = 0
    """number of sites that the job needs to start and to go on; 0 means all"""
    keep_quorum: bool = False
    """every round needs the replies of --quorum sites; with fewer, the server waits"""
    timeout: Positive = Sites.timeout
    """seconds that a site has for each reply"""
    trust: bool = False
    """run the Python files that the folder names: your own strategy or optimizer"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and where the job is"""


def run(argv: Sequence[str]) -> int:
    options = parse(NVFlare, argv, "manyhands nvflare", DESCRIPTION)
    if not options.sites:
        raise UserError("name NVFlare's clients with --sites, e.g. --sites north south")

    from manyhands.nvflare.job import SubmittedJob
    from manyhands.plugins.sites.checks import job_of
    from manyhands.runs.folder import RunFolder
    from manyhands.trainer.results.run_record import stored_specification

    folder = RunFolder(options.run)
    specification = stored_specification(folder, trust=options.trust, task="custom/task")
    if specification.pretrained:
        raise UserError(
            "a job cannot name the folder of --pretrained: load these weights in the server's model instead"
        )
    job = SubmittedJob(
        name=options.out.absolute().name,
        sites=list(options.sites),
        options=job_of(specification),
        quorum=options.quorum,
        keep_quorum=options.keep_quorum,
        timeout=options.timeout,
    )
    job.write(options.out)
    print(json.dumps({"folder": str(options.out)}) if options.json else options.out)
    return 0
