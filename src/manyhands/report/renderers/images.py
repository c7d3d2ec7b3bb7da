"""Reads the images that the author's text names."""

from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import unquote

from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import check_size, read_bytes
from manyhands.utils.terminal import terminal

_BEGINNINGS = {b"\x89PNG": "png", b"\xff\xd8": "jpg"}
_MEDIA_TYPES = {"png": "image/png", "jpg": "image/jpeg", "svg": "image/svg+xml"}


def read_image(address: str, folder: Path, where: str) -> Json:
    """Return the ``content``, the ``format`` and the media ``type`` of the image at an address in a folder.

    Raises UserError, which begins with ``where``, unless it is a whole PNG, JPEG or SVG.
    """
    name = unquote(address).replace("\\", "/")
    if "://" in name or name.startswith(("//", "data:")):
        raise UserError(f"{where}: an image must be a file on this machine; save it next to your text")
    file = folder / name
    try:
        check_size(file)
        content = read_bytes(file, ": the path of an image starts in the folder of your text")
    except UserError as error:
        raise UserError(f"{where}: {error}") from None
    format_ = next((kind for beginning, kind in _BEGINNINGS.items() if content.startswith(beginning)), "svg")
    if format_ == "svg" and b"<svg" not in content:
        raise UserError(f"{where}: {file} is no PNG, JPEG or SVG; save it as one of these")
    _try_on_paper(content, format_, f"{where}: {file}")
    return {"content": content, "format": format_, "type": _MEDIA_TYPES[format_]}


def _try_on_paper(content: bytes, format_: str, name: str) -> None:
    """Set the image alone, in a folder from which an SVG can read nothing else. Browsers show it alone too."""
    import typst

    with TemporaryDirectory() as scratch:
        Path(scratch, f"image.{format_}").write_bytes(content)
        (source := Path(scratch, "trial.typ")).write_text(f'#image("image.{format_}")', encoding="utf-8")
        try:
            _, warnings = typst.compile_with_warnings(source, ignore_system_fonts=True)
        except typst.TypstError as error:
            raise UserError(f"{name} is damaged, or needs another file: {error.message.splitlines()[0]}") from None
    if warnings:
        terminal.warn([f"{name} may lack parts in the PDF ({warnings[0].message}): look at it, or use a PNG"])
