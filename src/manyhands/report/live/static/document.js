// Draws the items of renderers/live.py.
import { show } from "./charts.js";
import { arrange, chip, command, h, problems, saving, update } from "./dom.js";

const paragraph = (name) => ({ text }) => h("p", { class: name }, text);
const kinds = {
  heading: ({ text }) => h("h2", {}, text),
  headline: paragraph("sentence"),
  finding: paragraph("point"),
  point: paragraph("point"),
  note: paragraph("remarks"),
  problem: ({ text }) => problems([text]),
  command: ({ words, text }) => [h("p", { class: "words" }, words), command(text)],
  table: ({ key, csv, title, words, is_ranking: isRanking, heading, rows }) => [
    isRanking ? h("p", { class: "remarks" }, title) : h("h2", {}, title),
    h("div", { class: "wide", role: "region", "aria-label": title, tabindex: 0 }, h("table", { class: isRanking && "summary" },
      h("thead", {}, h("tr", {}, heading.map(([name, meaning]) => h("th", { scope: "col", title: meaning }, name)))),
      h("tbody", {}, rows.map((row, place) => [groupHeading(row, rows[place - 1]), tableRow(row, heading)])))),
    saving({ key, csv }, title),
    h("p", { class: "remarks" }, words),
  ],
};

function groupHeading({ group, cells }, above) {
  if (group === (above?.group ?? "")) return null;
  return h("tr", { class: "group" }, h("th", { scope: "rowgroup", colspan: cells.length }, group));
}

function tableRow({ colour, status, details, cells: [name, ...cells] }, heading) {
  return h("tr", {},
    h("th", { scope: "row" }, colour && chip(colour), name, status && h("em", { class: "status" }, ` ${status}`),
      details.length > 0 && h("small", {}, details.join(" · "))),
    cells.map((lines, column) => h("td", { "data-column": !["", "–"].includes(lines[0]) && heading[column + 1][0] },
      lines.map((line, place) => [place ? " " : "", h("span", {}, line)]))));
}

// Each item keeps its element, so that only what has changed is drawn again.
export function showDocument(place, items) {
  const known = new Map([...place.children].map((child) => [child.dataset.item, child]));
  const counts = {};
  const holders = items.map(({ kind }) => {
    counts[kind] = (counts[kind] ?? 0) + 1;
    const name = `${kind} ${counts[kind]}`;
    return known.get(name) ?? h("div", { "data-item": name, class: kind === "figures" && "figures" });
  });
  arrange(place, holders);
  items.forEach((item, at) => {
    if (item.kind === "figures") show(holders[at], item.figures);
    else update(holders[at], JSON.stringify(item), () => kinds[item.kind](item));
  });
}
