"""Which jobs a site takes: the one that it has joined, if that meets its demands."""

import hashlib
import json
from collections.abc import Sequence

from manyhands.plugins.sites import checks
from manyhands.plugins.sites.at_site.account import Account
from manyhands.plugins.sites.messages import BadMessageError, Terms
from manyhands.plugins.sites.options import SiteOptions
from manyhands.tasks.partition import Groups, Iid
from manyhands.tasks.samples.spelling import listed
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.record_privacy import record_privacy
from manyhands.utils.errors import UserError


class Objection(UserError):
    """Why the site refuses a job. Unlike other errors, it says nothing about the data, so the server may read it."""


def code_of(terms: Terms) -> str:
    """What ``--job`` takes. It stays the same if the server begins again with the same options."""
    asked = [terms["specification"], terms["fewest_sites"], terms["table"]]
    return hashlib.sha256(json.dumps(asked, sort_keys=True).encode()).hexdigest()[:24]


def specification_of(terms: Terms) -> Specification:
    """Raises Objection if no site can do the run."""
    try:
        specification = checks.read_job(terms["specification"])
    except UserError as error:
        raise Objection(str(error)) from None
    if terms["rank"] >= specification.size:
        raise BadMessageError(f"a run with {specification.size} sites has no rank {terms['rank']}")
    return specification


class Consent:
    """What a site agrees to in one ``join``. Its checks raise Objection, unless they name columns."""

    def __init__(self, options: SiteOptions) -> None:
        self._options, self._code, self._run = options, "", ""

    def check(self, terms: Terms, specification: Specification) -> None:
        """Before anything about the data leaves the site."""
        options, code = self._options, code_of(terms)
        if options.job not in ("", code):
            raise Objection(f"it has agreed to --job {options.job:.30}, but this is {code}")
        if not options.any_job and (self._code not in ("", code) or self._run not in ("", terms["run"])):
            raise Objection("it has joined another job: to take this one, join again")
        if (fewest := min(terms["fewest_sites"], specification.size)) < options.min_sites:
            raise Objection(
                f"it demands {options.min_sites} sites in each round, but the server promises {fewest}: see "
                "--cluster.keep-quorum and --cluster.quorum"
            )
        self._check_privacy(specification)
        self._check_division(specification)
        self._code = code

    def check_words(self, columns: Sequence[str], terms: Terms) -> None:
        """Raise UserError unless the site has agreed to send the words of these ``columns``, as options spell them."""
        if columns and not self._options.job:
            names = "+".join(columns)
            raise UserError(
                f"the words in {listed(map(repr, columns))} would leave this site. If --show lists none that must "
                f"stay, join with --job {code_of(terms)}; or add categories={names} to this site's task to send them, "
                "or skip=COLUMN to keep the words of an input"
            )

    def note_training(self, run: str) -> None:
        """From now on, a new run is another job, even with the same options."""
        self._run = run

    def check_account(self, account: Account) -> None:
        most = self._options.max_epsilon
        if most is not None and (total := account.at_the_end(self._options.delta)) > most:
            raise Objection(f"with its earlier jobs, ε would reach {total:.3g}, but it allows --max-epsilon {most:g}")

    def _check_privacy(self, specification: Specification) -> None:
        """Noise that the server adds does not count, because a site cannot check it."""
        most, delta, privacy = self._options.max_epsilon, self._options.delta, record_privacy(specification)
        if most is not None and not (privacy and privacy.epsilon <= most and privacy.delta <= delta):
            raise Objection(
                f"it demands ε ≤ {most:g} for each record: the server needs --strategy.privacy dp-sgd:{most:g},"
                f"delta={delta:g}"
            )

    def _check_division(self, specification: Specification) -> None:
        """Options that cut one dataset would mean something else at each site than in a simulation."""
        given = {
            "--partition": specification.partition not in (Iid(), Groups()),
            "--samples": specification.samples,
            "--test-samples": specification.test_samples,
            "--validation": specification.validation,
        }
        if not self._options.part and (option := next((option for option in given if given[option]), None)):
            raise Objection(
                f"{option} cuts the data of all sites together: remove it at the server, or join with --part"
            )
