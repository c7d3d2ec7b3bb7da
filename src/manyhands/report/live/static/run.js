// One run: its progress, curves and nodes, and the actions for it.
import { actions, likeLink, pdfLink, reportLink } from "./actions.js";
import { scales, show, useTheme } from "./charts.js";
import { address, ago, chip, command, h, lasting, problems, progress, saving, share, since, status, table, update } from "./dom.js";
import { ask, latest, listen, soon } from "./live.js";

export function run(main, query) {
  const id = query.get("id") ?? "";
  let scale = query.get("scale") ?? "";
  let content = null;

  const title = h("div", {});
  const controls = actions(id, load);
  const head = h("div", { class: "head" }, title, controls.buttons);
  const notes = h("div", {});
  const tiles = h("dl", { class: "tiles" });
  const output = h("div", {});
  const siteStates = h("div", {});
  const siteEvents = h("details", { class: "data" });
  const sites = h("section", { class: "sites", hidden: true }, siteStates, siteEvents);
  const chooser = h("div", { class: "chooser", hidden: true });
  const learning = h("div", { class: "figures" });
  const nodes = h("section", { hidden: true, "aria-labelledby": "nodes" }, h("h2", { id: "nodes" }, "Nodes"));
  const timeline = h("div", { class: "figures" });
  const accounts = h("div", { class: "figures" });
  nodes.append(timeline, accounts);
  const whole = h("div", { class: "figures narrow" });
  const results = h("section", { hidden: true, "aria-labelledby": "results" },
    h("h2", { id: "results" }, "Data and results"), whole);
  const about = h("section", {});
  const parts = [head, notes, controls.notes, output, tiles, sites, chooser, learning, nodes, results, about];
  main.replaceChildren(...parts);
  document.title = `${id} · manyhands`;

  // The progress that this page has seen. The run's own start says nothing: it may have been slow, or been resumed.
  const marks = [];

  // Only if the last two stretches of progress had about the same speed
  function left(own) {
    const part = share(own);
    if (own.status !== "running" || since(own.touched) > own.patience) marks.length = 0;
    else if (part > (marks.at(-1)?.part ?? 0)) marks.push({ part, seconds: own.touched });
    const halfwayTo = (end) => marks.findLast((mark) => 2 * mark.part <= marks[0].part + end.part + 1e-9);
    const rate = (start, end) => (end.part - start.part) / (end.seconds - start.seconds);
    if (marks.length < 3 || part >= 1) return "";
    const last = marks.at(-1), half = halfwayTo(last);
    const earlier = rate(halfwayTo(half), half), later = rate(half, last);
    const isSteady = Math.max(earlier, later) / Math.min(earlier, later) <= 1.5;
    return isSteady ? `about ${lasting((1 - part) / later)} left` : "";
  }

  function renderHead() {
    const { run: own, job } = content;
    const isReadable = own && own.problem === undefined;
    controls.show(isReadable ? [reportLink([id]), pdfLink(own), content.command && likeLink(id, "run")] : [], content);
    update(title, JSON.stringify([own, job, Math.floor(Date.now() / 5000)]), () => [
      h("p", { class: "kind" }, h("a", { href: "/" }, "Runs"),
        own?.study ? [" / ", h("a", { href: address("/compare", [own.study]) }, own.study)] : null, ` / ${own?.name ?? id}`),
      h("h1", {}, chip(own?.strategy ? own.colour : "var(--line)"), own?.written ?? own?.name ?? id),
      own?.problem !== undefined
        ? h("p", { class: "words" }, `Nothing more is known about ${document.body.dataset.folder}/${id}. Other runs are not affected.`) : null,
      isReadable ? h("p", { class: "words" },
        [own.task, `${own.workers.toLocaleString("en")} workers, ${own.timing} time`, own.network, own.condition, `seed ${own.seed}`,
          own.created ? `started ${ago(own.created)}` : ""].filter(Boolean).join(" · ")) : null,
      h("p", { class: "now" }, status(own ?? { status: job.state === "ended" ? "failed" : "starting" }, job),
        own ? progress(own) : null, own ? h("small", {}, left(own)) : null),
    ]);
  }

  function renderNotes() {
    const { run: own, job } = content;
    const error = own?.error ? `${own.status}: ${own.error}` : "";
    const texts = [error, job?.error && !error.includes(job.error) ? job.error : "", ...(content.problems ?? [])];
    update(notes, JSON.stringify(texts), () => problems([...new Set(texts.filter(Boolean))]));
    const said = job?.error ? job.said : "";
    update(output, said, () => said && h("details", { class: "data" }, h("summary", {}, "Output of the command"),
      h("pre", { tabindex: 0 }, said)));
  }

  function renderTiles() {
    update(tiles, JSON.stringify(content.tiles), () => content.tiles.map(([name, value, what]) =>
      h("div", {}, h("dt", {}, name), h("dd", {}, value), h("small", {}, what))));
  }

  function renderSites() {
    const [states, events] = content.sites ?? [];
    const kinds = { connected: "live", finished: "good", away: "warn", refused: "bad" };
    const marked = ([name, state, ...rest]) => [name, h("span", { class: `state ${kinds[state] ?? ""}` }, state), ...rest];
    sites.hidden = !states;
    siteEvents.hidden = !events;
    if (states) {
      update(siteStates, JSON.stringify(states), () => [h("h2", {}, states.title), h("p", { class: "words" }, states.words),
        table(states.header, states.rows.map(marked), states.title), saving(states, states.title)]);
    }
    if (events) {
      update(siteEvents, JSON.stringify(events), () => [h("summary", {}, events.title),
        table(events.header, events.rows, events.title), saving(events, events.title)]);
    }
  }

  function render() {
    renderHead();
    renderNotes();
    if (!content.run) return;
    renderTiles();
    renderSites();
    chooser.hidden = content.figures.length === 0;
    const { scales: offered } = content;
    update(chooser, JSON.stringify([offered, scale]), () => [h("h2", {}, "Learning"), scales(offered, scale, (chosen) => {
      scale = chosen;
      history.replaceState(null, "", address("/run", [id], { scale }));
      load();
    })]);
    show(learning, content.figures);
    show(accounts, content.nodes);
    nodes.hidden = content.nodes.length === 0 && timeline.children.length === 0;
    if (content.facts?.length) {
      update(about, JSON.stringify([content.facts, content.command]), () => [
        h("h2", {}, "Specification"),
        content.command ? h("div", {}, h("p", { class: "words" }, "To run it again:"), command(content.command)) : null,
        h("dl", { class: "facts" }, content.facts.filter(([, value]) => value !== "").map(([name, value]) =>
          h("div", {}, h("dt", {}, name), h("dd", {}, value)))),
      ]);
    }
  }

  const askAnew = latest();
  async function load() {
    let told;
    try {
      told = await askAnew(address("/api/run", [id], { scale }));
    } catch (error) {
      if (error.status === undefined) return; // offline: it will be repeated
      main.replaceChildren(h("h1", {}, "Run not found"), ...problems([error.message]), h("p", {}, h("a", { href: "/" }, "Back to all runs")));
      return;
    }
    if (told === null) return;
    if (!head.isConnected) main.replaceChildren(...parts); // it did not exist before
    content = told.answer;
    told.events.forEach(take);
    if (content.theme) useTheme(content.theme);
    render();
    await loadWhole();
  }

  // Figures that seldom change and take long to make. The page requests them only after a change.
  let settled = "";
  async function loadWhole() {
    const own = content.run;
    if (!own || own.problem !== undefined) return;
    const now = JSON.stringify([own.status, own.unit === "round" ? own.completed : Math.min(own.completed ?? 0, 2)]);
    if (now === settled) return;
    settled = now;
    const { figures } = await ask(address("/api/whole", [id])).catch(() => ({ figures: [] }));
    show(timeline, figures.filter((figure) => figure.key === "run_timeline"));
    const others = figures.filter((figure) => figure.key !== "run_timeline");
    show(whole, others);
    results.hidden = others.length === 0;
    nodes.hidden = content.nodes.length === 0 && timeline.children.length === 0;
  }

  // Events contain the new numbers, so the page shows them before it draws the charts again.
  function take({ runs }) {
    const own = runs.find((one) => one.id === id);
    if (!own || !content?.run || own.problem !== undefined) return;
    content.run = { ...own, colour: content.run.colour }; // that of its study
    const told = { [`Test ${own.metric}`]: own.score, "Test loss": own.loss, Time: own.seconds, Sent: own.bytes };
    content.tiles = content.tiles.map(([name, value, what]) => [name, told[name]?.[1] ?? value, what]);
    renderHead();
    renderTiles();
  }

  const loadSoon = soon(load);
  setInterval(() => content && renderHead(), 5000);
  listen({
    changed: (event) => {
      const { runs, jobs, gone } = event;
      const mine = [id, content?.run?.study];
      take(event);
      if ([...runs, ...jobs].some((one) => mine.includes(one.id)) || gone.includes(id)) loadSoon();
    },
    again: load,
  });
}
