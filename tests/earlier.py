"""Gives a run of today the ``run.json`` that an earlier release would have written. Real ones are in ``stored/``."""

import json
from pathlib import Path

_OF_0_5 = ("manyhands", "files", "data", "sampling", "model", "own")
_SOURCES = {
    "0.6.0": (*_OF_0_5, "division", "names", "options", "versions", "behaviour"),
    "0.5.0": _OF_0_5,
    "0.1.0": ("manyhands", "files", "data", "model", "own"),
}
"""the entries of the fingerprint that each has stored"""


def as_of_release(folder, version, change=lambda record: None):
    """Rewrite the record in a folder. ``change`` may edit it further."""
    file = Path(folder, "run.json")
    record = json.loads(file.read_text())
    del record["known_corrections"]
    source = {key: record["source"][key] for key in _SOURCES[version]} | {"manyhands": version}
    if version == "0.1.0":
        del record["understood"], record["evaluations"]
    else:
        source |= {"revisions": []} | ({"arguments": {}} if version == "0.5.0" else {})
    record |= {"format": 1 if version == "0.1.0" else 2, "source": source}
    change(record)
    file.write_text(json.dumps(record))
