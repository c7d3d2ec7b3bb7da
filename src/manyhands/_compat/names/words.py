"""A command line whose options can be found and removed before it is parsed."""

from manyhands.utils.errors import UserError


class Words(list[str]):
    """A command line. An option may have underscores for hyphens, and ``=`` before its value."""

    def find(self, option: str) -> int | None:
        """Its last position, which is the one that counts."""
        found = [place for place, word in enumerate(self) if word.partition("=")[0].replace("_", "-") == option]
        return found[-1] if found else None

    def value(self, option: str) -> str | None:
        """Its first value; empty if it has none, None if the option is not there."""
        if (place := self.find(option)) is None:
            return None
        _, equals, value = self[place].partition("=")
        following = self[place + 1] if place + 1 < len(self) else "--"
        return value if equals or following.startswith("--") else following

    def take(self, option: str) -> str:
        """Remove an option with one value, and return that; raises UserError if there is none."""
        last = self.value(option)
        while (place := self.find(option)) is not None:
            if not self.value(option):
                raise UserError(f"{option} needs a value")
            del self[place : place + (1 if "=" in self[place] else 2)]
        return last or ""
