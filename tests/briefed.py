"""Separates what runs say that they have understood from the rest of the standard error."""

import re

LINE = re.compile(r"^(data|workers|inputs|metric|optimizer|device|transport) {2,}(.*\n(?: {11}.*\n)*)", re.MULTILINE)


def summary(text: str) -> list[tuple[str, str]]:
    """The topic and the text of each line, without its line breaks."""
    return [(topic, " ".join(said.split())) for topic, said in LINE.findall(text)]


def without_summary(text: str) -> str:
    return LINE.sub("", text)
