// Several runs side by side, or all runs of a study.
import { actions, likeLink, pdfLink, reportLink } from "./actions.js";
import { scales, show, useTheme } from "./charts.js";
import { showDocument } from "./document.js";
import { address, count, h, problems, saving, table, update } from "./dom.js";
import { latest, listen, soon } from "./live.js";

export function compare(main, query) {
  const ids = query.getAll("id");
  let scale = query.get("scale") ?? "";
  let content = null;

  const title = h("div", {});
  const controls = actions(ids[0], load);
  const head = h("div", { class: "head" }, title, controls.buttons);
  const notes = h("div", {});
  const answer = h("div", { class: "answer" });
  const chooser = h("div", { class: "chooser", hidden: true });
  const learning = h("div", { class: "figures" });
  const toTarget = h("div", { class: "figures" });
  const differ = h("section", { class: "differ" });
  const parts = [head, notes, controls.notes, answer, chooser, learning, toTarget, differ];
  main.replaceChildren(...parts);

  function render() {
    const { study, runs, job } = content;
    const name = study ? study.title ?? study.name : count(runs.length, "run");
    document.title = `${name} · manyhands`;
    const finished = runs.filter((run) => run.status === "finished").length;
    const words = study
      ? `${finished} of ${study.planned ?? runs.length} runs finished${job && job.state === "starting" ? "; starting" : ""}`
      : runs.map((run) => run.name).join(", ");
    update(title, JSON.stringify([name, words]), () => [
      h("p", { class: "kind" }, h("a", { href: "/" }, "Runs"), study ? ` / ${study.id}` : " / side by side"),
      h("h1", {}, name), h("p", { class: "words" }, words),
    ]);
    controls.show([reportLink(ids), pdfLink(study), study && likeLink(study.id, "study")], content);
    update(notes, job?.error ?? "", () => job?.error && problems([job.error]));
    showDocument(answer, content.document);
    chooser.hidden = content.figures.length === 0;
    const { scales: offered } = content;
    update(chooser, JSON.stringify([offered, scale]), () => [h("h2", {}, "Learning"), scales(offered, scale, (chosen) => {
      scale = chosen;
      history.replaceState(null, "", address("/compare", ids, { scale }));
      load();
    })]);
    show(learning, content.figures);
    show(toTarget, content.target_leads ? [] : content.first); // the document has them if the user gave the target
    update(differ, JSON.stringify(content.differ), () => content.differ.lines.length ? [
      h("h2", {}, "Different settings"), table(content.differ.heading, content.differ.lines, "Different settings"),
      saving(content.differ, "Different settings")] : []);
  }

  const askAnew = latest();
  async function load() {
    let told;
    try {
      told = await askAnew(address("/api/compare", ids, { scale }));
    } catch (error) {
      if (error.status === undefined) return; // offline: it will be repeated
      main.replaceChildren(h("h1", {}, "Nothing to compare"), ...problems([error.message]), h("p", {}, h("a", { href: "/" }, "Back to all runs")));
      return;
    }
    if (told === null) return;
    if (!head.isConnected) main.replaceChildren(...parts); // it did not exist before
    content = told.answer;
    useTheme(content.theme);
    render();
  }

  const loadSoon = soon(load);
  listen({
    changed: ({ runs, studies, jobs, gone }) => {
      const touched = [...runs.flatMap((run) => [run.id, run.study]), ...[...studies, ...jobs].map((one) => one.id), ...gone];
      if (touched.some((id) => ids.includes(id))) loadSoon();
    },
    again: load,
  });
}
