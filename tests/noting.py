"""Notes what a benchmark says of itself."""

from manyhands.studies.bench.results import Progress


class Noting(Progress):
    def __init__(self) -> None:
        self.expected = 0
        self.said: list[str] = []

    def expect(self, things: int) -> None:
        self.expected += things

    def __call__(self, words: str) -> None:
        self.said.append(words)
        assert len(self.said) <= self.expected
