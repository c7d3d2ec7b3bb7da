"use strict";
// The controls of the simulated cluster in the page, and the two charts that follow them.
{
  const panel = document.getElementById("play"), form = panel?.querySelector("form");
  const { runs, charts } = form ? JSON.parse(panel.querySelector("script").textContent) : {};
  const MOST_NODES = 10, ROW = 24;
  const TIE = 1.03; // times within this factor of the shortest are too close to call
  const KINDS = {
    compute: "compute", acting: "acting", compression: "compression", exposed: "exposed communication", hidden: "hidden communication",
    waiting: "waiting",
  };
  const views = {};

  // ---- numbers and units

  const digits = (value) => (value >= 100 ? Math.round(value).toLocaleString("en") : String(Number(value.toPrecision(3))));
  const written = (value, units) => {
    const [scale, unit] = units.find(([size]) => value >= size) ?? units.at(-1);
    return `${digits(value / scale)}\u00a0${unit}`;
  };
  const time = (ns) => written(ns, [[60e9, "min"], [1e9, "s"], [1e6, "ms"], [1e3, "µs"], [1, "ns"]]);
  const rate = (speed) => written(speed * 8e9, [[1e9, "Gbit/s"], [1e6, "Mbit/s"], [1e3, "kbit/s"]]);
  const percent = (share) => `${Math.round(100 * share)}\u00a0%`;
  const round = (from, to) => { // 1, 2, 5, 10, …
    const values = [];
    for (let power = from; power < to; power *= 10) values.push(power, 2 * power, 5 * power);
    return [...values, to];
  };

  // ---- the controls: each slider chooses from a list, which has the value of the run

  const controls = {
    bandwidth: { values: round(1.25e-4, 12.5), write: rate, of: (run) => run.bandwidth },
    latency: { values: round(1e3, 1e8), write: time, of: (run) => run.latency },
    slow: { values: [1, 1.5, 2, 3, 4, 5, 7, 10], write: (factor) => (factor === 1 ? "no" : `${factor}×`), of: (run) => run.slow[0] ?? 1 },
    workers: { values: [], write: String, of: (run) => run.workers },
  };

  const chosen = () => runs[form.elements.run.value];
  const value = (name) => controls[name].values[form.elements[name].value];

  function set(name, wanted) {
    const { values } = controls[name], input = form.elements[name];
    const nearest = values.reduce((best, one) => (Math.abs(Math.log(one / wanted)) < Math.abs(Math.log(best / wanted)) ? one : best));
    input.max = values.length - 1;
    input.value = values.indexOf(nearest);
    input.disabled = values.length < 2;
  }

  /** Offer what the chosen strategy can do; the others keep their values unless they are reset. */
  function offer(reset) {
    const run = chosen();
    for (const [name, control] of Object.entries(controls)) {
      const before = reset ? control.of(run) : (value(name) ?? control.of(run));
      if (name === "workers") control.values = Object.keys(run.recorded).map(Number);
      else if (!control.values.some((one) => Math.abs(one / control.of(run) - 1) < 1e-9)) {
        control.values = [...control.values, control.of(run)].sort((a, b) => a - b);
      }
      set(name, before);
    }
  }

  // ---- what follows

  const played = (run, workers, conditions) => simulate(run.recorded[workers], workers, conditions, run.backend);
  const original = (run) => (run.original ??= played(run, run.workers, run));

  /** The time until so many epochs or rounds are `completed`. */
  function elapsed({ ends, epoch }, completed) {
    const [before, after] = [ends?.[Math.floor(completed)], ends?.[Math.ceil(completed)]];
    return after === undefined ? completed * epoch : before + (completed % 1) * (after - before);
  }

  function follow() {
    const run = chosen(), workers = value("workers");
    const conditions = { bandwidth: value("bandwidth"), latency: value("latency"), slow: { 0: value("slow") } };
    for (const input of form.querySelectorAll("input")) {
      const text = controls[input.name].write(value(input.name));
      input.previousElementSibling.value = text;
      input.setAttribute("aria-valuetext", text);
    }
    const result = played(run, workers, conditions);
    const slow = value("slow") > 1 ? `, worker 0 is ${value("slow")}× slower` : "";
    const setting = `Simulated with ${workers} workers, ${rate(conditions.bandwidth)} and ${time(conditions.latency)} latency${slow}.`;
    drawTimeline(result, workers, `${run.name}. ${setting}`);
    tell(run, workers, result);
    const { results, missing } = playAll(run, workers, conditions, result);
    tellWinner(run, results, missing);
    drawLearning(run, workers, results, missing, setting);
  }

  /** A strategy with another number of workers learns as its run did, if the steps stay the same, or as another run. */
  function playAll(run, workers, conditions, result) {
    const results = new Map(), missing = [];
    for (const one of runs) {
      const twin = runs.some((other) => other !== one && other.family === one.family && other.workers === workers);
      if (one.workers === 1) results.set(one, one === run ? result : original(one));
      else if (one.workers === workers || (!twin && one.same_steps && one.recorded[workers])) {
        results.set(one, one === run ? result : played(one, workers, conditions));
      } else if (!twin) missing.push(one.name);
    }
    return { results, missing };
  }

  /** The time until `completed`, for the verdict and the curves: that of the report's table, scaled as the simulation says. */
  function timeOf(run, result, completed) {
    const { reached } = run;
    return elapsed(result, completed) * (reached ? 1e9 * reached.seconds / elapsed(original(run), reached.completed) : 1);
  }

  /** Who reaches the target first. Where the table has only an interval, its end counts, as in the table. */
  function tellWinner({ aim, rivals = [] }, results, missing) {
    const place = panel.querySelector(".winner");
    const ranked = [...results].filter(([one]) => one.reached && rivals.includes(one.name)).map(([one, result]) => {
      const { completed, earliest } = one.reached;
      const ns = timeOf(one, result, completed), isBound = earliest !== undefined;
      return { name: one.name, ns, least: timeOf(one, result, earliest ?? completed), isBound };
    }).sort((a, b) => a.ns - b.ns);
    if (!ranked.length) return place.replaceChildren();
    const unknown = rivals.filter((name) => missing.includes(name) || !runs.find((one) => one.name === name)?.reached);
    const [first] = ranked;
    const best = ranked.filter((one) => one.ns <= TIE * first.ns && one.isBound === first.isBound);
    const others = ranked.filter((one) => !best.includes(one));
    const isFirst = others.length > 0 && !unknown.length && others.every(({ least }) => least > first.ns);
    const verdict = document.createElement("b");
    verdict.textContent = `${best.map(({ name }) => name).join(" and ")} ${best.length > 1 ? "reach" : "reaches"} ${aim}`
      + `${isFirst ? " first," : ""} in ${first.isBound ? "at most" : "about"} ${time(first.ns)}.`;
    const rest = others.map(({ name, ns, isBound }) => `${name} needs ${isBound ? "at most " : ""}${time(ns)}`).join(", ");
    place.replaceChildren(verdict, rest && ` ${rest}.`, unknown.length ? ` Not known for ${unknown.join(", ")}, which may be faster.` : "");
  }

  function tell(run, workers, { epoch, spans, end }) {
    const acts = spans.some(([, kind]) => kind === "acting");
    const busy = spans.filter(([rank, kind]) => rank < workers && ["compute", "acting", "compression"].includes(kind));
    const computing = busy.reduce((sum, [, , start, stop]) => sum + stop - start, 0) / workers / end;
    const ratio = epoch / original(run).epoch, { batch } = run.recorded[workers];
    const change = Math.abs(ratio - 1) < 0.005 ? "as in the run"
      : ratio > 1 ? `${digits(ratio)} times as long as in the run` : `${digits(1 / ratio)} times as fast as in the run`;
    panel.querySelector(".outcome").textContent = `With ${run.name}, one ${run.unit} takes ${time(epoch)}, ${change}. `
      + `A worker ${acts ? "acts or computes" : "computes"} for ${percent(computing)} of the time, and communicates or waits for the rest.`
      + (workers !== run.workers && run.unit === "epoch" ? ` Each worker has batch ${batch}, so that a step uses as many samples as before.` : "")
      + (workers > MOST_NODES ? " The timeline shows the first workers." : "");
  }

  function drawTimeline({ spans, shown }, workers, caption) {
    const nodes = Math.max(...spans.map(([rank]) => rank)) + 1;
    const servers = nodes - workers, first = Math.min(workers, MOST_NODES - Math.min(servers, 3));
    const place = (rank) => (rank < workers ? rank : first + rank - workers);
    const rows = spans.filter(([rank, , start]) => start < shown && (rank < first || rank >= workers))
      .map(([rank, kind, start, end, name]) => {
        const top = place(rank) + (kind === "hidden" ? 0.2 : -0.36);
        return {
          name, part: KINDS[kind], start: start / 1e9, end: Math.min(end, shown) / 1e9, took: time(end - start),
          top, bottom: top + (kind === "hidden" ? 0.16 : 0.52),
        };
      });
    show("timeline", "spans", rows, caption, { until: shown / 1e9, workers: first, nodes: first + servers }, ROW * (first + servers));
  }

  /** The evaluations of a run. A straight line between two of them would meet the target at another time than the verdict says. */
  function curve({ scores, reached, sign }) {
    const points = scores.map(([completed, score, told]) => ({ completed, score, told }));
    if (!reached || reached.earliest !== undefined) return points;
    const before = points.filter(({ completed }) => completed < reached.completed), after = points.slice(before.length);
    const isOnTheWay = before.every(({ score }) => sign * score < sign * reached.score);
    return isOnTheWay ? [...before, { ...reached, told: "the target", dot: 1 }, ...after] : points;
  }

  function drawLearning(run, workers, results, missing, setting) {
    const rows = [...results].flatMap(([one, result]) => curve(one).map(({ completed, score, told, dot = 0 }) => {
      const ns = timeOf(one, result, completed);
      return { name: one.name, width: one === run ? 3 : 1.5, seconds: ns / 1e9, score, dot, text: `${told} after ${time(ns)}` };
    }));
    const last = (name) => Math.max(0, ...rows.filter((row) => !name || row.name === name).map((row) => row.seconds));
    const dots = rows.some((row) => row.dot) ? " Dots: the times to the target." : "";
    const absent = missing.length
      ? ` No curve with ${workers} workers: ${missing.join(", ")}. With another number of workers, ${missing.length > 1 ? "they" : "it"} `
      + "would learn something else: train again to see it." : "";
    show("learning", "lines", rows, `${setting}${dots}${absent}`, { until: Math.min(last(), 3 * last(run.name) || Infinity) });
  }

  /** Draw a chart, or change its data. */
  async function show(name, data, rows, caption, signals, height) {
    const plot = panel.querySelector(`[data-chart=${name}]`), figure = plot.closest("figure");
    const params = Object.entries(signals).map(([signal, content]) => ({ name: signal, value: content }));
    const spec = { ...charts[name], params, height: height ?? charts[name].height, datasets: { [data]: rows } };
    figure.querySelector("figcaption p").textContent = caption;
    figure.drawing = () => ({ spec, theme: specifications.theme });
    if (!views[name]) {
      const hasNames = data === "lines"; // the page writes them below the chart, where they can wrap
      if (hasNames) namesBelow(plot, runs.map(({ name: series, colour, dash }) => ({ series, colour, dash })));
      const shown = JSON.parse(JSON.stringify(spec, (key, content) => (hasNames && key === "legend" ? null : content)));
      const options = { actions: false, renderer: "svg", config: specifications.theme, tooltip: { theme: "page" } };
      views[name] = vegaEmbed(plot, shown, options).then(({ view }) => view);
      return;
    }
    const view = await views[name];
    for (const [signal, content] of Object.entries(signals)) view.signal(signal, content);
    if (height) view.height(height);
    view.data(data, rows).resize().runAsync();
  }

  function start() {
    let planned = false;
    const soon = () => { // once for all changes between two frames
      if (!planned) requestAnimationFrame(() => { planned = false; follow(); });
      planned = true;
    };
    form.elements.run.addEventListener("change", () => { offer(false); soon(); });
    form.addEventListener("input", soon);
    form.querySelector("button").addEventListener("click", () => { offer(true); soon(); });
    offer(true);
    follow();
  }

  if (form) { // the charts need their width, so they wait until they are seen
    new IntersectionObserver((seen, observer) => {
      if (!seen.some((one) => one.isIntersecting)) return;
      observer.disconnect();
      start();
    }, { rootMargin: "300px" }).observe(panel);
  }
}
