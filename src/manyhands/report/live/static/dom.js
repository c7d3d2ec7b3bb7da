// Creates elements from text only, so that nothing in a file can become HTML.

export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "colour") element.style.setProperty("--colour", value);
    else if (name === "share") element.style.setProperty("--share", `${100 * value}%`);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

export const address = (path, ids, more = {}) => {
  const query = new URLSearchParams([...ids.map((id) => ["id", id]), ...Object.entries(more)]);
  return `${path}?${query}`;
};

export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export function lasting(seconds) {
  if (seconds < 90) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  return seconds < 129600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

export const since = (when) => Date.now() / 1000 - when;

export function ago(created) {
  const when = Date.parse(created);
  return Number.isNaN(when) ? "" : `${lasting(since(when / 1000))} ago`;
}

// The state of a run in words, and how good it is.
export function condition(run, job) {
  const working = job && job.state !== "ended";
  const where = run.host ? ` on ${run.host}` : ""; // another machine that shares the study
  if (run.status === "running" && job?.interrupted && working) return { text: "stopping", kind: "warn" };
  if (run.status === "running" && !working && since(run.touched) > run.patience) {
    return { text: `no progress for ${lasting(since(run.touched))}${where}`, kind: "warn" };
  }
  const kinds = { starting: "live", running: "live", finished: "good", damaged: "bad", failed: "bad" };
  return { text: run.status + (run.status === "running" ? where : ""), kind: kinds[run.status] ?? "warn" };
}

export function status(run, job) {
  const { text, kind } = condition(run, job);
  return h("span", { class: `state ${kind}` }, text);
}

export const share = (run) =>
  run.total && run.completed !== null ? Math.min(1, run.completed / run.total) : null;

export function progress(run) {
  const part = share(run);
  if (run.status === "finished" || part === null) return null;
  const words = `${run.completed.toLocaleString("en")} of ${count(run.total, run.unit)}`;
  return h("span", { class: "progress" },
    h("span", { class: "track", role: "progressbar", "aria-valuemin": 0, "aria-valuemax": run.total,
      "aria-valuenow": run.completed, "aria-label": words }, h("span", { class: "done", share: part })),
    h("small", {}, words));
}

export const chip = (colour) => h("span", { class: "chip", colour, "aria-hidden": "true" });

export const problems = (texts) => texts.map((text) => h("p", { class: "problem", role: "note" }, text));

/** A word of a shell command. */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\"'\"'")}'`);

export function command(text) {
  const copy = h("button", { class: "quiet copy", type: "button", onclick: async () => {
    await navigator.clipboard.writeText(text);
    copy.textContent = "Copied";
    setTimeout(() => { copy.textContent = "Copy"; }, 1500);
  } }, "Copy");
  return h("div", { class: "command" }, h("pre", { tabindex: 0 }, h("code", {}, text)), copy);
}

export function table(heading, rows, label) {
  return h("div", { class: "wide", role: "region", "aria-label": label, tabindex: 0 },
    h("table", {},
      h("thead", {}, h("tr", {}, heading.map((name) => h("th", { scope: "col" }, name)))),
      h("tbody", {}, rows.map((cells) => h("tr", {}, cells.map((cell, place) =>
        place ? h("td", {}, cell) : h("th", { scope: "row" }, cell)))))));
}

/** The controls that save a table, or with `formats` a figure. The buttons need saving.js. */
export const saving = ({ key, csv }, title, formats = []) =>
  h("p", { class: "save", role: "group", "aria-label": `Save ${title}` }, "Save",
    formats.map((format) => h("button", { type: "button", "data-save": key, value: format }, format.toUpperCase())),
    h("a", { download: `${key}.csv`, href: csv }, "CSV"));

const controls = (place) => [...place.querySelectorAll("a, button, input, select, summary, [tabindex]")];

// Replaces the children of a place. If the focus was in it, it stays, or goes to the control that takes its place.
export function refill(place, children) {
  const focused = document.activeElement, position = controls(place).indexOf(focused);
  place.replaceChildren(...[children].flat(Infinity).filter(Boolean));
  if (position < 0) return;
  const left = controls(place);
  (focused.isConnected ? focused : left[position] ?? left.at(-1) ?? document.getElementById("main")).focus({ preventScroll: true });
}

// Gives a place these children, unless it has them already.
export function arrange(place, children) {
  if (children.length !== place.children.length || children.some((child, at) => place.children[at] !== child)) refill(place, children);
}

// Replaces the content of a place only if its key has changed, so that nothing else loses its position.
export function update(place, key, make) {
  if (place.dataset.key === key) return;
  place.dataset.key = key;
  refill(place, make());
}
