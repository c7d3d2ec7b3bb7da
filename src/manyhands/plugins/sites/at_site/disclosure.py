"""What a site tells its user about a job before it takes part, in lines of text."""

from collections.abc import Iterator
from typing import cast

from manyhands.plugins.sites import checks
from manyhands.plugins.sites.at_site.account import Account
from manyhands.plugins.sites.at_site.consent import code_of
from manyhands.plugins.sites.messages import Offer, Terms
from manyhands.plugins.sites.options import Shared
from manyhands.plugins.tabular.summary import TableSummary, summary_lines
from manyhands.strategies.federated import Federated
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.record_privacy import record_privacy
from manyhands.utils.config.json_files import flatten
from manyhands.utils.measures import ACCURACY, LOSS


def what_is_asked(site: str, terms: Terms, specification: Specification) -> Iterator[str]:
    strategy, usual = specification.strategy, flatten(checks.job_of(Specification().resolved()))
    shown = ("strategy", "workers", "rounds", "epochs", "evaluate_untrained")
    options = [
        f"{name.replace('_', '-')} {','.join(value) if isinstance(value, list) else value}"
        for name, value in flatten(checks.job_of(specification)).items()
        if name.partition(".")[0] not in shown and (usual.get(name) != value or name in ("batch_size", "lr"))
    ]
    units = f"{strategy.unit}s" if specification.total > 1 else strategy.unit
    length = f"{specification.total:,} {units}"
    sites = f"{specification.size} sites, at least {terms['fewest_sites']} in each {strategy.unit}"
    yield f"the server asks {site} for {length} of {strategy} with {sites}"
    yield f"options: {', '.join(options)}"
    if terms["table"]:
        yield f"table: {', '.join(f'{name}={value}' for name, value in terms['table'].items())}"
    if privacy := record_privacy(specification):
        yield (
            f"privacy: this site's updates have ε = {privacy.epsilon:g} at δ = {privacy.delta:g} for each training "
            "record"
        )
        yield f"a person with several records is protected less: with 2 records, ε = {2 * privacy.epsilon:g}, and so on"
    yield f"to accept only these options, join with --job {code_of(terms)}"


def what_is_offered(offer: Offer) -> Iterator[str]:
    if offer["summary"] is None:
        checksum = ", only a checksum of its own" if offer["schema"] else ""
        yield f"for the schema, this site sends no statistics{checksum}"
    else:
        yield "for the schema, this site sends:"
        yield from (f"  {line}" for line in summary_lines(cast(TableSummary, offer["summary"])))


def what_leaves_later(specification: Specification, shared: Shared) -> str:
    """Say what will leave the site, while there is no schema yet, and so no model to describe."""
    results = _results(
        specification, shared, "the loss, and the accuracy, AUC or error, on its test rows", classifies=True
    )
    return (
        f"what leaves this site after that: {'; '.join(['updates of the model', 'the numbers of samples', *results])}"
    )


def what_leaves(experiment: Experiment, rank: int, shared: Shared, *, classifies: bool) -> str:
    task, layout, split, specification = experiment.task, experiment.layout, experiment.split, experiment.specification
    strategy = specification.strategy
    statistics = strategy.shared_statistics(layout) if isinstance(strategy, Federated) else layout.buffers
    built_in = [LOSS, ACCURACY] if classifies else [LOSS]
    metrics = dict.fromkeys(metric.name for metric in [*built_in, *task.metrics])
    validated = 0 if task.validation is None else len(split.validation[rank])
    samples = f"{len(split.test[rank]):,} test"
    if validated:
        samples += f" and {validated:,} validation"

    parts = [f"updates of a model with {layout.parameters:,} parameters"]
    if statistics:
        parts.append(f"{statistics:,} statistics that it collects from the data, as batch norm does")
    size = experiment.stated_size(rank)
    noise = f", with noise of ± {size.noise:.0f}" if size.noise else ""
    parts.append(f"the number of samples ({len(experiment.records_of(rank)):,}){noise}")
    if classifies:
        parts.append("the names of the classes")
    if task.schema:
        parts.append("a checksum of the schema")
    parts += _results(specification, shared, f"{' and '.join(metrics)} on {samples} samples", classifies)
    return f"what leaves this site: {'; '.join(parts)}"


def _results(specification: Specification, shared: Shared, tested: str, classifies: bool) -> Iterator[str]:
    is_private = bool(record_privacy(specification))
    if not is_private:
        yield "computing times"
    if shared != "none":
        if not is_private:
            yield "the training loss and logged values"
        yield f"without noise, {tested}" if is_private else tested
    if shared == "confusion" and classifies:
        yield "the confusion matrix"


def what_is_spent(account: Account, delta: float) -> Iterator[str]:
    noise, rate, steps = account.planned
    yield f"DP-SGD: at most {steps:,} steps, with a sampling rate of {rate:.3g} and a noise multiplier of {noise:.3g}"
    yield (
        f"{account.file}: jobs with DP-SGD have spent ε = {account.spent(delta):.3g} at δ = {delta:g}; "
        f"after this one, at most {account.at_the_end(delta):.3g}"
    )
