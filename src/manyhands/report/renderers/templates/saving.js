"use strict";
// Saves a figure as SVG or PNG, in a report and on the live page. Whoever draws a <figure> gives it the property `drawing`, a
// function that returns its specification and theme. It is drawn again for the file, whatever the width and colours of the page.
{
  const WIDTH = 560, TITLE_LETTERS = 65, LETTERS = 95; // pixels of a chart without its labels; letters in a line
  const INK = "#1b1f24", SHARPNESS = 3;

  const lines = (text, letters) => text.match(new RegExp(`\\S.{0,${letters}}(?= |$)|\\S+`, "g")) ?? [];

  // A file has room for whole names, and no page from which it could take its colour.
  const forFile = (key, value) => {
    if (key === "limit" || key === "labelLimit") return 0;
    return value === "currentColor" ? INK : value;
  };

  async function save(figure, name, format) {
    const [heading, caption] = figure.querySelector("figcaption").children;
    const { spec, theme } = await figure.drawing();
    const subject = [heading.textContent, figure.dataset.where].filter(Boolean).join(": ");
    const title = {
      text: lines(subject, TITLE_LETTERS), subtitle: lines(caption?.textContent ?? "", LETTERS),
      anchor: "start", frame: "bounds", fontSize: 14, subtitleFontSize: 11, subtitlePadding: 6, offset: 14, color: INK, subtitleColor: INK,
    };
    const width = spec.width === "container" ? WIDTH : spec.width;
    const whole = { ...spec, title, width, autosize: "pad", background: "white", padding: 16, config: theme };
    const { view, finalize } = await vegaEmbed(document.createElement("div"), JSON.parse(JSON.stringify(whole, forFile)),
      { actions: false, renderer: "none", ast: true, defaultStyle: false, tooltip: false });
    const link = document.createElement("a");
    link.href = await view.toImageURL(format, format === "png" ? SHARPNESS : 1);
    link.download = `${name}.${format}`;
    link.click();
    finalize();
  }

  document.addEventListener("click", ({ target }) => {
    if (target.matches("button[data-save]")) save(target.closest("figure"), target.dataset.save, target.value);
  });
}
