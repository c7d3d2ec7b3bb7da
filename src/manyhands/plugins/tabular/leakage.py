"""The warning about test rows that are also training rows, with its likely cause and a remedy."""

from collections.abc import Mapping
from pathlib import Path

from manyhands.plugins.tabular.equal_rows import HashedRows, can_be_hashed
from manyhands.runs.format import TESTED_ON_TRAINING_ROWS
from manyhands.tasks.samples.schema import Schema
from manyhands.tasks.samples.spelling import listed
from manyhands.tasks.task import Samples

VALIDATED_ON_TRAINING_ROWS = "the validation score may be too good: "

_ByFile = Mapping[Path, HashedRows]


def leakage_warnings(schema: Schema, train: Mapping[Path, Samples], test: Mapping[Path, Samples]) -> tuple[str, ...]:
    """For `Task.notes`; nothing for clean tables. ``train`` and ``test`` have the samples that each file gives."""
    trained = {file: HashedRows.of(samples, schema) for file, samples in train.items()}
    tested = {file: HashedRows.of(samples, schema) for file, samples in test.items()}
    all_trained, all_tested = HashedRows.joined([*trained.values()]), HashedRows.joined([*tested.values()])
    clients = _rows_of_clients(trained, tested)
    whole = _whole_table(clients, tested)
    surplus = _about_twins(clients)
    if whole:
        surplus = f"{whole} has all rows of the other clients' files: move it out of the folder"
    # A test row that is split off is then in two files, which is no chance even if the values are few.
    is_split_twice = whole and tested.keys() & trained.keys() and all_tested.count_in(all_trained)
    if is_split_twice or _is_leaked(all_tested, all_trained):
        return (_warning(all_tested, all_trained, surplus or _cause(trained, tested, all_trained)),)
    return (f"the run trains on the same rows twice. {surplus}",) if surplus else ()


def leakage_of_frames(schema: Schema, train: Samples, test: Samples, part: str = "test") -> tuple[str, ...]:
    """Like `leakage_warnings`, for DataFrames that the user has split. ``part`` is "test" or "validation"."""
    if not (can_be_hashed(train, schema) and can_be_hashed(test, schema)):
        return ()
    trained, tested = HashedRows.of(train, schema), HashedRows.of(test, schema)
    if not _is_leaked(tested, trained):
        return ()
    return (_warning(tested, trained, "Remove them from train=. If you oversample, do so after the split", part),)


def _is_leaked(tested: HashedRows, trained: HashedRows) -> bool:
    return tested.equal(trained) or tested.are_copied_from(trained)


def _warning(tested: HashedRows, trained: HashedRows, advice: str, part: str = "test") -> str:
    count = f"{tested.count_in(trained):,} of {len(tested):,} {part} rows"
    beginning = TESTED_ON_TRAINING_ROWS if part == "test" else VALIDATED_ON_TRAINING_ROWS
    return f"{beginning}{count} are also in the training data. {advice}"


def _rows_of_clients(trained: _ByFile, tested: _ByFile) -> _ByFile:
    """All rows of each client's file, with those that were split off for the test; empty for a single table."""
    if len(trained) < 2:
        return {}
    return {file: HashedRows.joined([part[file] for part in (trained, tested) if file in part]) for file in trained}


def _about_twins(clients: _ByFile) -> str:
    """Names two files with the same rows, if any. Copies are split alike, so their test rows do not give them away."""
    by_sum: dict[int, Path] = {}
    for file, rows in clients.items():
        first = by_sum.setdefault(int(rows.hashes.sum()), file)
        if first != file and rows.equal(clients[first]):
            return f"{first} and {file} have the same rows: move one out of the folder"
    return ""


def _whole_table(clients: _ByFile, tested: _ByFile) -> Path | None:
    """The client's file from which those of all other clients were cut, if there is one."""
    if not clients:
        return None
    largest = max(clients, key=lambda file: len(clients[file]))
    whole = clients[largest]
    pieces = HashedRows.joined([rows for file, rows in clients.items() if file != largest])
    if not pieces.are_all_in(whole):
        return None
    with_tests = HashedRows.joined([pieces, *(rows for file, rows in tested.items() if file not in clients)])
    is_cut_up = pieces.equal(whole) or with_tests.equal(whole)
    return largest if is_cut_up or pieces.are_copied_from(whole) else None


def _cause(trained: _ByFile, tested: _ByFile, all_trained: HashedRows) -> str:
    """Names the files that share most rows, and says what to do."""
    counts = {file: rows.count_in(all_trained) for file, rows in tested.items()}
    test = max(counts, key=counts.__getitem__)
    shared = {file: tested[test].count_in(rows) for file, rows in trained.items()}
    train = max(shared, key=shared.__getitem__)
    others = ", and check the other files" if shared[train] < sum(counts.values()) else ""
    if all_trained.are_all_in(tested[test]) and (test != train or tested[test].equal(trained[train])):
        return f"{test} has all training rows: test on a file without them"
    if test == train:
        skipped = listed(map(repr, all_trained.schema.skipped), 3)
        exception = f", apart from {skipped}" if skipped else ""
        return (
            f"{train} repeats rows{exception}. If they are copies, as after oversampling or a join, "
            f"remove them{others}. If they are one person's rows, add person=COLUMN"
        )
    extent = "all rows" if test not in trained and tested[test].are_all_in(trained[train]) else "rows"
    return f"{train} has {extent} of {test}: remove them from {train}{others}"
