// A form for a run or a study. Its fields and their errors come from the server.
import { command, h, update } from "./dom.js";
import { act, ask, listen, soon } from "./live.js";

const FIRST = {
  train: ["--task", "--workers", "--epochs", "--rounds", "--strategy", "--batch-size", "--lr", "--partition", "--seed", "--cluster"],
  compare: ["--strategy", "--task", "--workers", "--epochs", "--rounds", "--partition", "--network", "--slow", "--seed", "--cluster"],
  advise: ["--model", "--run", "--task", "--budget", "--gpu", "--hosts", "--per-host", "--workers", "--network", "--batch", "--steps"],
}; // the other fields are under "More options"
const TITLES = { train: "New run", compare: "New study", advise: "New advice" };
const NETWORK = ["--cluster.bandwidth", "--cluster.latency", "--cluster.hosts", "--cluster.network"]; // never folded away

export async function compose(main, query) {
  const launch = "launch" in document.body.dataset;
  const like = query.get("like");
  const draft = `draft ${like ?? ""}`;
  // For each form, its texts by flag. They outlast another strategy, another form and a reload.
  const drafts = JSON.parse(sessionStorage.getItem(draft) ?? "{}");
  let forms = {};
  let chosen = "";
  let texts = {};
  document.title = "New run · manyhands";

  const tabs = h("div", { class: "switch", role: "group", "aria-label": "Kind" });
  const title = h("h1", {});
  const about = h("p", { class: "words" });
  const fields = h("div", { class: "fields" });
  const general = h("p", { class: "error", role: "alert", tabindex: -1, hidden: true });
  const line = h("div", {});
  const note = h("p", { class: "words" });
  const start = launch ? h("button", { type: "submit", class: "start" }, "Start") : null;
  const reset = h("button", { type: "button", class: "quiet start", onclick: () => { delete drafts[chosen]; choose(chosen); } }, "Reset");
  const form = h("form", { class: "compose", novalidate: true, onsubmit: begin },
    h("div", { class: "asked" }, general, fields),
    h("aside", { class: "told" }, h("h2", {}, "Command"), line, note, start, reset,
      launch ? null : h("p", { class: "words" }, "This page cannot start runs. To allow it, start the server with --allow-launch.")));
  main.replaceChildren(h("div", { class: "head" }, h("div", {}, title, about), tabs), form);

  // Defaults that depend on other fields are only in the help.
  const usual = (field) => /default: ([^;]*)$/.exec(field.about)?.[1] ?? "";

  const textOf = (input) => (input.type === "checkbox" ? (input.checked ? "true" : "") : input.value);
  const shownFlags = () => [...form.querySelectorAll("[data-flag]")].map((input) => input.dataset.flag);
  const request = () => ({ form: chosen, like, given: Object.fromEntries(shownFlags().map((flag) => [flag, texts[flag] ?? ""])) });

  const isStated = ({ flag, default: usualText }) => Boolean(texts[flag]) && texts[flag] !== usualText;

  function control(field) {
    const kept = texts[field.flag] ?? "";
    const id = `field${field.flag}`;
    const shared = { id, "data-flag": field.flag, "aria-describedby": `${id}-about ${id}-error`, autocomplete: "off" };
    if (field.kind === "switch") return h("input", { ...shared, type: "checkbox", checked: kept === "true" });
    const choices = field.choices ?? field.options?.map((option) => option.name);
    if (choices) {
      const current = kept || field.default;
      const all = !current || choices.includes(current) ? choices : [...choices, current]; // such as the user's own strategy
      return h("select", shared, field.optional ? h("option", { value: "" }, "default") : null,
        all.map((name) => h("option", { value: name, selected: name === current }, name)));
    }
    const suggested = field.flag === "--strategy" ? forms.train.fields.find((one) => one.flag === "--strategy").options.map((one) => one.name)
      : field.suggestions;
    const input = h("input", { ...shared, type: "text", value: kept, placeholder: field.default || usual(field), spellcheck: "false",
      list: suggested.length ? `${id}-list` : null });
    return suggested.length ? [input, h("datalist", { id: `${id}-list` }, suggested.map((text) => h("option", { value: text })))] : input;
  }

  function element(field) {
    const id = `field${field.flag}`;
    const own = control(field);
    const box = h("div", { class: `field ${field.kind}`, "data-for": field.flag },
      h("label", { for: id }, h("span", {}, field.label[0].toUpperCase() + field.label.slice(1)), h("code", {}, field.flag)), own,
      h("p", { class: "error", id: `${id}-error`, hidden: true }),
      h("p", { class: "about", id: `${id}-about` }, field.about));
    if (field.kind !== "axis") return box;
    const grid = h("div", { class: "fields" });
    // The options of a strategy matter most; for clusters and optimizers the defaults are usually right.
    const folded = field.flag !== "--strategy";
    const heading = h("summary", {});
    const options = folded ? h("details", { class: "options" }, heading, grid) : h("div", { class: "options" }, grid);
    const network = h("div", { class: "fields network" });
    const select = box.querySelector("select");
    const refill = () => {
      const option = field.options.find((one) => one.name === select.value);
      box.querySelector(".about").textContent = option?.about ?? field.about;
      heading.textContent = `Options of ${select.value}`;
      const all = option?.fields ?? [];
      const others = all.filter((one) => !NETWORK.includes(one.flag));
      network.replaceChildren(...all.filter((one) => NETWORK.includes(one.flag)).map(element));
      network.hidden = others.length === all.length;
      grid.replaceChildren(...others.map(element));
      if (folded) options.open = others.some(isStated);
      options.hidden = !option?.fields.length;
    };
    select.addEventListener("change", refill);
    refill();
    return h("div", { class: "axis" }, box, network, options);
  }

  function keep() {
    drafts[chosen] = texts;
    sessionStorage.setItem(draft, JSON.stringify(drafts));
    check();
  }

  function choose(name) {
    chosen = name;
    texts = drafts[name] ?? { ...content.like?.texts };
    if (!like) history.replaceState(null, "", name === "train" ? "/new" : `/new?form=${name}`);
    const { fields: all, about: words } = forms[name];
    title.textContent = launch ? TITLES[name] : "New command";
    about.textContent = like ? `Like ${like}. It keeps all its options, except those that you change here.` : words;
    const first = FIRST[name].map((flag) => all.find((field) => field.flag === flag)).filter(Boolean);
    const more = all.filter((field) => !first.includes(field));
    fields.replaceChildren(...first.map(element),
      h("details", { class: "more", open: more.some((field) => field.kind !== "axis" && isStated(field)) },
        h("summary", {}, "More options"), h("div", { class: "fields" }, more.map(element))));
    tabs.hidden = Boolean(like);
    update(tabs, name, () => Object.entries(forms).map(([key, one]) =>
      h("button", { type: "button", "aria-pressed": String(key === name), onclick: () => choose(key) }, one.title)));
    keep();
  }

  function show(errors) {
    for (const box of form.querySelectorAll("[data-for]")) {
      const text = errors[box.dataset.for] ?? "";
      const place = box.querySelector(".error");
      place.textContent = text;
      place.hidden = !text;
      box.classList.toggle("wrong", Boolean(text));
      box.querySelector("[data-flag]").setAttribute("aria-invalid", String(Boolean(text)));
    }
    const shown = new Set([...form.querySelectorAll("[data-for]")].map((box) => box.dataset.for));
    const others = Object.entries(errors).filter(([flag]) => !shown.has(flag)).map(([, text]) => text);
    general.textContent = others.join(" ");
    general.hidden = others.length === 0;
    const wrong = form.querySelector(".wrong");
    for (let fold = wrong?.closest("details"); fold; fold = fold.parentElement.closest("details")) fold.open = true;
    return wrong;
  }

  const check = soon(async () => {
    const asked = chosen;
    const told = await act("/api/check", request()).catch((error) => ({ errors: error.status ? { "": error.message } : {} }));
    if (asked !== chosen) return;
    update(line, told.command ?? "", () => told.command && command(told.command));
    note.textContent = told.note ?? "";
    show(told.errors);
  }, 150);

  // A button that is really disabled would lose the focus.
  function setWaiting(text) {
    start.setAttribute("aria-disabled", String(Boolean(text)));
    start.textContent = text || "Start";
  }

  async function begin(event) {
    event.preventDefault();
    if (!launch || start.getAttribute("aria-disabled") === "true") return;
    setWaiting(chosen === "advise" ? "Working …" : "Starting …");
    try {
      const { id, kind } = await act("/api/launch", request());
      window.location = kind === "advise" ? "/" : `/${kind === "compare" ? "compare" : "run"}?${new URLSearchParams({ id })}`;
    } catch (error) {
      const wrong = show(error.content?.errors ?? { "": error.message });
      (wrong?.querySelector("[data-flag]") ?? general).focus();
      setWaiting("");
    }
  }

  window.addEventListener("pageshow", () => start && setWaiting("")); // after going back
  form.addEventListener("input", ({ target }) => {
    texts[target.dataset.flag] = textOf(target);
    keep();
  });
  const content = await ask(like ? `/api/form?${new URLSearchParams({ like })}` : "/api/form").catch((error) => ({ failed: error.message }));
  if (content.failed) {
    main.replaceChildren(h("h1", {}, "Cannot show the form"), h("p", { class: "problem" }, content.failed));
    return;
  }
  forms = content.forms;
  choose(content.like?.form ?? (Object.hasOwn(forms, query.get("form")) ? query.get("form") : "train"));
  listen({ changed: () => {}, again: check });
}
