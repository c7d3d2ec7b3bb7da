// What can be done with a run or a study: its links, the button that stops or resumes it, and what the page says about that.
import { address, command, h, problems, update } from "./dom.js";
import { act } from "./live.js";

const link = (text, href, more = {}) => h("a", { class: "button quiet", href, ...more }, text);

export const reportLink = (ids) => link("Report", address("/report", ids), { target: "_blank" });
export const pdfLink = (one) => one?.has_pdf && link("PDF", address("/pdf", [one.id]));
export const likeLink = (id, noun) => link(`New ${noun} like this`, address("/new", [], { like: id }));

// `reload` is called after each request. The result has the `buttons` and the `notes`, and `show` fills them.
export function actions(id, reload) {
  const launch = "launch" in document.body.dataset;
  const buttons = h("div", { class: "actions" });
  const notes = h("div", {});
  let refusal = null; // its text, and the label of the button that it answered
  let isAsking = false;

  function button(label, path, target, more) {
    async function onclick({ detail }) {
      if (isAsking || detail > 1) return; // the second click of a double click could meet the next button
      isAsking = true;
      refusal = await act(path, { id: target }).then(() => null, (error) => ({ text: error.message, label }));
      await reload();
      isAsking = false;
    }
    return h("button", { type: "button", onclick, ...more }, label);
  }

  function control(job, resume) {
    if (!job || job.state === "ended") return resume?.command && button("Resume", "/api/resume", id);
    if (job.interrupted) return h("button", { type: "button", class: "stop", "aria-disabled": "true" }, "Stopping …");
    return button(job.id === id ? "Stop" : "Stop the study", "/api/stop", job.id, { class: "stop" });
  }

  // The buttons stay the same elements while the numbers change: one that is replaced under the pointer misses the click.
  function show(links, { job, resume }) {
    const all = [...links, launch && control(job, resume)].filter(Boolean);
    const labels = all.map((one) => one.textContent);
    if (!labels.includes(refusal?.label)) refusal = null;
    update(buttons, JSON.stringify(labels), () => all);
    const how = job && job.state !== "ended" ? null : resume;
    update(notes, JSON.stringify([refusal, how]), () => [
      problems([refusal?.text, how?.problem].filter(Boolean)),
      how?.command && h("div", { class: "resume" }, h("p", { class: "words" }, "To continue in a terminal:"), command(how.command)),
    ]);
  }

  return { buttons, notes, show };
}
