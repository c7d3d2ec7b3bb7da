"use strict";
// Draws the charts that can be seen, and others when their section opens or their run is chosen.
const specifications = JSON.parse(document.getElementById("specifications").textContent);
const drawn = new Set();

async function draw(plot) {
  if (drawn.has(plot.id) || plot.closest("details:not([open]), [hidden]")) return;
  drawn.add(plot.id);
  let spec = specifications.charts[plot.id];
  if (plot.clientWidth < 420 && spec.datasets?.names) { // a phone has no room for names at the side
    namesBelow(plot, spec.datasets.names);
    spec = { ...spec, layer: spec.layer.filter((one) => one.data?.name !== "names") };
  }
  try {
    await vegaEmbed(plot, spec, {
      actions: false, renderer: "svg", config: specifications.theme, tooltip: { theme: "page" },
    });
  } catch (error) { // the other charts are still drawn
    console.error(error);
    plot.textContent = `The chart could not be drawn (${error.message}).`;
  }
}

// The names of lines, each after a piece of its line.
function namesBelow(plot, names) {
  const legend = document.createElement("ul");
  legend.className = "legend";
  for (const { series, colour, dash } of names) {
    const name = document.createElement("li");
    name.innerHTML = '<svg width="20" height="8" aria-hidden="true"><path d="M1,4H19" fill="none" stroke-width="2"/></svg>';
    name.querySelector("path").setAttribute("stroke", colour);
    name.querySelector("path").setAttribute("stroke-dasharray", dash.join(" "));
    name.append(series);
    legend.append(name);
  }
  plot.after(legend);
}

async function drawAll(root) {
  for (const plot of root.querySelectorAll(".plot")) await draw(plot);
}

for (const section of document.querySelectorAll("details")) {
  section.addEventListener("toggle", () => drawAll(section));
}
for (const choice of document.querySelectorAll(".choice select")) {
  const panel = choice.closest(".choice");
  choice.addEventListener("change", () => {
    panel.querySelectorAll("figure").forEach((figure, place) => { figure.hidden = place !== choice.selectedIndex; });
    drawAll(panel);
  });
}
for (const button of document.querySelectorAll("button.open-all")) {
  const sections = document.querySelectorAll("details.section");
  button.hidden = false;
  button.addEventListener("click", () => sections.forEach((section) => { section.open = true; }));
}
for (const plot of document.querySelectorAll(".plot")) {
  plot.closest("figure").drawing = () => ({ spec: specifications.charts[plot.id], theme: specifications.theme });
}
drawAll(document);
