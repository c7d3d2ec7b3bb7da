"""Takes a small screenshot of a report or of the live page, for the manual. It needs Chromium.

usage: python docs/screenshot.py FILE_OR_URL PICTURE.png [CSS_SELECTOR]       default: the top of the page

The selector ``answer`` takes only a report's headline and first chart, in a narrow window.
"""

import io
import shutil
import sys
from pathlib import Path

from PIL import Image, ImageOps
from playwright.sync_api import sync_playwright

ONLY_THE_ANSWER = """
.answer > :not(h1, .pair), .pair > :not(:first-child), .pair figcaption p, .pair details { display: none !important }
.pair { display: block !important }
"""


def screenshot(page: str, picture: str, selector: str = "") -> None:
    with sync_playwright() as engine:
        browser = engine.chromium.launch(executable_path=shutil.which("chromium"))
        window = browser.new_page(viewport={"width": 1366, "height": 920}, device_scale_factor=1.2)
        window.set_default_timeout(120_000)
        window.goto(page if "://" in page else Path(page).resolve().as_uri())
        if selector == "answer":
            window.set_viewport_size({"width": 720, "height": 920})
            window.add_style_tag(content=ONLY_THE_ANSWER)
            selector = ".answer"
        if selector:
            window.locator(selector).scroll_into_view_if_needed()
        window.wait_for_timeout(10_000)  # charts are drawn when they come into view
        png = (window.locator(selector) if selector else window).screenshot()
    image = Image.open(io.BytesIO(png)).convert("RGB")
    if selector:  # an element has no margin
        image = ImageOps.expand(image, border=24, fill="white")
    image.quantize(method=Image.Quantize.FASTOCTREE).save(picture, optimize=True)


if __name__ == "__main__":
    screenshot(*sys.argv[1:])
