"""The tabular plug-in as the core sees it. A method imports torch or pyarrow only if it needs them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.plugins.tabular.reading.files import files_of, has_suffix, nearest_tables, split_name
from manyhands.plugins.tabular.reading.lists import read_names
from manyhands.tasks.names import HUB, parse_name
from manyhands.tasks.plugins import OnlineInterval, Tabular, zoo

if TYPE_CHECKING:
    from manyhands.tasks.samples.frames import FrameConverter, Tables


class TabularPlugin(Tabular):
    """Reads CSV, JSON Lines, Parquet, workbooks and DataFrames."""

    def is_table(self, name: str) -> bool:
        dataset, model, options = parse_name(name)
        dataset = dataset.removeprefix(HUB)
        path = Path(os.path.expanduser(dataset))
        if model.startswith(HUB) or not dataset:
            return False
        if not os.path.isdir(path):
            is_local = os.path.exists(path) or not name.startswith(HUB)
            return has_suffix(path) or (is_local and model in zoo().table_models)
        if model not in zoo().text_models and files_of(dataset, options.get("test")):
            return True
        return model in zoo().table_models and _has_tables_of_sites(path)

    def frame_converter(self, tables: Tables) -> FrameConverter:
        from manyhands.plugins.tabular.frames import SchemaAligner

        return SchemaAligner(tables)

    def read_groups(self, file: Path, samples: int) -> Sequence[int | str]:
        return read_names(file, samples)

    def read_availability(self, file: Path) -> tuple[list[OnlineInterval], set[int]]:
        from manyhands.plugins.tabular.availability import read_availability

        return read_availability(file)


def _has_tables_of_sites(folder: Path) -> bool:
    """Whether a folder has tables that are data themselves, and do not describe images or texts."""
    if not (tables := nearest_tables(folder)):
        return False
    from manyhands.plugins.tabular.reading.readers import has_only_cells

    if zoo().has_images(folder):
        return False
    return all(split_name(file)[0].lower() != "metadata" and has_only_cells(file) for file in tables)
