// Sends requests to the server and asks it for events. After a lost connection, it tries again until it is back.

const PAUSE = 400, LONG_PAUSE = 3000; // milliseconds between two questions: usually, and in a hidden tab or without a server
const SILENCE = 25000; // milliseconds without an answer until the connection counts as lost

export class Refusal extends Error {
  constructor(message, status, content) {
    super(message);
    this.status = status;
    this.content = content;
  }
}

async function answered(response) {
  const content = await response.json().catch(() => ({}));
  if (!response.ok) throw new Refusal(content.error ?? `the server answered ${response.status}`, response.status, content);
  return content;
}

export const ask = async (path, options) => answered(await fetch(path, options));

export const act = async (path, body) => answered(await fetch(path, {
  method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body),
}));

const underWay = new Set(); // for each unanswered request, the events since it was sent

// For requests that are repeated whenever something changes. Returns the answer and the events since the request, some of which
// may be newer than the answer; or null if there is a newer request, whose answer will come.
export function latest() {
  let last = null;
  return async function (path) {
    const events = [];
    last = events;
    underWay.add(events);
    try {
      const answer = await ask(path);
      return last === events ? { answer, events } : null;
    } catch (error) {
      if (last !== events) return null;
      throw error;
    } finally {
      underWay.delete(events);
    }
  };
}

// Calls `changed` with each event, and `again` at the beginning and whenever events may have been missed.
export async function listen({ changed, again }) {
  const link = document.getElementById("link");
  const lost = document.getElementById("lost");

  function tell(isOnline, problem) {
    const state = isOnline ? "live" : "offline";
    if (link.textContent !== state) link.textContent = state;
    link.className = isOnline ? "link on" : "link off";
    if (lost.textContent !== problem) lost.textContent = problem;
    lost.hidden = !problem;
  }

  again(); // now, and once more when events start, as something may change in between
  for (let mark = ""; ;) {
    const told = await ask(`/api/changes?mark=${mark}`, { signal: AbortSignal.timeout(SILENCE) }).catch((error) => {
      tell(false, error.status === 403
        ? "The server was restarted and has a new token. Open the address that it printed; then this page continues."
        : "The connection is lost. Is manyhands ui still running? This page continues when the server is back.");
    });
    mark = told?.mark ?? "";
    if (told) tell(true, told.problem);
    if (told?.events === null) again();
    for (const event of told?.events ?? []) {
      for (const events of underWay) events.push(event);
      changed(event);
    }
    await new Promise((resolve) => { setTimeout(resolve, told && !document.hidden ? PAUSE : LONG_PAUSE); });
  }
}

// Calls `work` soon: once for several calls in a row, and never twice at the same time.
export function soon(work, wait = 60) {
  let timer = null;
  let busy = false;
  let more = false;
  return async function call() {
    if (busy) { more = true; return; }
    if (timer !== null) return;
    timer = setTimeout(async () => {
      timer = null;
      busy = true;
      try { await work(); } finally { busy = false; }
      if (more) { more = false; call(); }
    }, wait);
  };
}
